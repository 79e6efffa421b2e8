//! When a certificate must be renewed.

use crate::limits::CERTIFICATE_LIFE_MS;
use crate::types::Keyring;

/// A certificate is renewed once it expires in less than this time.
const CERTIFICATE_RENEWAL_MS: u64 = CERTIFICATE_LIFE_MS / 3 * 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Validity {
    Valid,
    /// Still accepted, but its holder should renew it.
    RenewalDue,
    /// The certificate is accepted only for a request to renew it.
    Outdated,
}

/// Which authority has issued a certificate, and for how long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Issued {
    /// See `Keyring::rotations`.
    pub rotations: u64,
    pub expires_unix_ms: u64,
}

impl Issued {
    /// Describes a certificate that is issued now. The expiry is rounded down, because X.509 counts
    /// whole seconds.
    pub fn new(keyring: &Keyring, now_unix_ms: u64) -> Issued {
        let expires_unix_ms = (now_unix_ms + CERTIFICATE_LIFE_MS) / 1000 * 1000;
        Issued { rotations: keyring.rotations, expires_unix_ms }
    }

    pub fn validity(self, keyring: &Keyring, now_unix_ms: u64) -> Validity {
        // A certificate that is valid for far too long was issued while a clock was ahead.
        let usual = CERTIFICATE_RENEWAL_MS..2 * CERTIFICATE_LIFE_MS;
        match self.expires_unix_ms.saturating_sub(now_unix_ms) {
            0 => Validity::Outdated,
            left_ms if usual.contains(&left_ms) && self.rotations == keyring.rotations => {
                Validity::Valid
            }
            _ => Validity::RenewalDue,
        }
    }
}
