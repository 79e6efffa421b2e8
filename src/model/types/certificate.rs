//! When a certificate must be renewed.

use std::time::Duration;

use crate::limits::CERTIFICATE_LIFE;
use crate::types::{Keyring, UnixTime};

/// A certificate is renewed once it expires in less than this time.
const CERTIFICATE_RENEWAL: Duration =
    CERTIFICATE_LIFE.checked_div(3).expect("not zero").saturating_mul(2);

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
    pub expires_at: UnixTime,
}

impl Issued {
    /// Describes a certificate that is issued now. The expiry is rounded down, because X.509 counts
    /// whole seconds.
    pub fn new(keyring: &Keyring, now: UnixTime) -> Issued {
        let expires_at = UnixTime::from_millis((now + CERTIFICATE_LIFE).as_millis() / 1000 * 1000);
        Issued { rotations: keyring.rotations, expires_at }
    }

    pub fn validity(self, keyring: &Keyring, now: UnixTime) -> Validity {
        // A certificate that is valid for far too long was issued while a clock was ahead.
        let usual = CERTIFICATE_RENEWAL..2 * CERTIFICATE_LIFE;
        match self.expires_at - now {
            Duration::ZERO => Validity::Outdated,
            left if usual.contains(&left) && self.rotations == keyring.rotations => Validity::Valid,
            _ => Validity::RenewalDue,
        }
    }
}
