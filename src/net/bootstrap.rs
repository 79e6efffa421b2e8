//! The bootstrap secret, with which machines that have no data yet recognise each other and their cluster.
//!
//! The secret is never sent. Each message has a *proof* instead: a hash of its content, keyed with the secret.
//!
//! | proof | says | is bound to |
//! |---|---|---|
//! | of emptiness | "I have no data, and wait" | a random challenge, the address of the sender, and whether it would found the cluster |
//! | of a request | "give me a join token" | the CA of the called node, so that an impostor cannot pass it on |
//! | of a join token | "this cluster has the secret, too" | the request |
//!
//! A machine without data has no certificate, so it proves its emptiness over plain TCP, at the port of its API.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ratoon_model::types::{Code, Failure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const KEY_CONTEXT: &str = "ratoon bootstrap secret 1";
/// The minimum length of the secret. Anyone who reaches a waiting machine can test guesses against
/// its proofs, so the secret must be random.
const SECRET_BYTES_MIN: usize = 32;
const GREETING: &[u8; 16] = b"ratoon is-empty\n";
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(2);
const EXCHANGES_MAX: usize = 64;

pub struct BootstrapSecret([u8; 32]);

/// A machine without data.
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// The address of its API.
    pub address: &'a str,
    /// Whether the machine would found the cluster. If two machines both consider themselves the
    /// founder, neither accepts the proof of the other.
    pub is_founder: bool,
}

impl<'a> Machine<'a> {
    pub fn among(peers: &[&str], address: &'a str) -> Machine<'a> {
        Machine { address, is_founder: peers.first() == Some(&address) }
    }
}

/// A hash of a message, keyed with the secret. Proofs are compared in constant time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Proof(blake3::Hash);

impl Proof {
    pub fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.0.as_bytes())
    }

    pub fn matches(self, bytes: &[u8]) -> bool {
        blake3::Hash::from_slice(bytes).is_ok_and(|other| other == self.0)
    }
}

impl BootstrapSecret {
    /// Reads the secret from a file, ignoring white space around it.
    pub fn read(path: &Path) -> Result<BootstrapSecret, Failure> {
        let refuse = |problem: String| {
            let message = format!("the bootstrap secret in {} {problem}", path.display());
            Failure::new(Code::LocalFault, message)
                .hint("give all nodes the same file with the output of `openssl rand -hex 32`")
        };
        let content =
            std::fs::read(path).map_err(|error| refuse(format!("cannot be read: {error}")))?;
        match content.trim_ascii() {
            short if short.len() < SECRET_BYTES_MIN => {
                Err(refuse(format!("has fewer than {SECRET_BYTES_MIN} characters")))
            }
            secret => Ok(BootstrapSecret(blake3::derive_key(KEY_CONTEXT, secret))),
        }
    }

    fn prove(&self, parts: [&[u8]; 3]) -> Proof {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for part in parts {
            hasher.update(&(part.len() as u64).to_be_bytes()).update(part);
        }
        Proof(hasher.finalize())
    }

    /// Computes the proof for a request for a join token. `address` is the API address of the
    /// machine that asks.
    pub fn prove_request(&self, ca_certificate_der: &[u8], address: &str) -> Proof {
        self.prove([b"request", ca_certificate_der, address.as_bytes()])
    }

    pub fn prove_token(&self, request: Proof, token: &str) -> Proof {
        self.prove([b"token", request.0.as_bytes(), token.as_bytes()])
    }

    fn prove_emptiness(&self, challenge: &[u8], machine: Machine<'_>) -> Proof {
        let claim = if machine.is_founder { "empty founder" } else { "empty" };
        self.prove([claim.as_bytes(), challenge, machine.address.as_bytes()])
    }

    /// Tells every caller that the machine has no data, until the future is dropped.
    pub async fn announce_emptiness(&self, listener: TcpListener, own: Machine<'_>) -> Infallible {
        let mut exchanges = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if exchanges.len() < EXCHANGES_MAX => match accepted {
                    Ok((stream, _)) => {
                        exchanges.push(timeout(EXCHANGE_TIME_MAX, self.answer(stream, own)));
                    }
                    // For example, the process has too many open files.
                    Err(_) => tokio::time::sleep(EXCHANGE_TIME_MAX).await,
                },
                // Most callers that fail have tried TLS, and close the connection.
                Some(_ended) = exchanges.next() => {}
            }
        }
    }

    async fn answer(&self, mut stream: TcpStream, own: Machine<'_>) -> io::Result<()> {
        let mut greeting = [0; GREETING.len()];
        let mut challenge = [0; 32];
        stream.read_exact(&mut greeting).await?;
        if greeting != *GREETING {
            return Ok(());
        }
        stream.read_exact(&mut challenge).await?;
        stream.write_all(&self.prove_emptiness(&challenge, own).to_bytes()).await
    }

    /// Whether the machine proves, with this secret, that it has no data.
    pub async fn is_empty(&self, peer: Machine<'_>) -> io::Result<bool> {
        let challenge: [u8; 32] = rand::random();
        let mut proof = [0; 32];
        let exchange = async {
            let mut stream = TcpStream::connect(peer.address).await?;
            stream.write_all(&[&GREETING[..], &challenge].concat()).await?;
            stream.read_exact(&mut proof).await
        };
        timeout(EXCHANGE_TIME_MAX, exchange).await??;
        Ok(self.prove_emptiness(&challenge, peer).matches(&proof))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(content: &str) -> Result<BootstrapSecret, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        BootstrapSecret::read(file.path())
    }

    fn secret(letter: &str) -> BootstrapSecret {
        read(&letter.repeat(SECRET_BYTES_MIN)).unwrap()
    }

    #[test]
    fn a_short_secret_is_refused_and_a_line_end_is_ignored() {
        assert!(read("password\n").is_err());
        assert_eq!(read(&format!("{}\n", "a".repeat(32))).unwrap().0, secret("a").0);
    }

    #[test]
    fn a_request_is_valid_only_for_its_secret_its_authority_and_its_address() {
        let proof = secret("a").prove_request(b"ca", "n:1");
        assert!(proof.matches(&proof.to_bytes()) && !proof.matches(b""));
        assert_ne!(proof, secret("b").prove_request(b"ca", "n:1"));
        assert_ne!(proof, secret("a").prove_request(b"impostor", "n:1"));
        assert_ne!(proof, secret("a").prove_request(b"ca", "n:2"));
    }

    #[tokio::test]
    async fn only_the_machine_of_an_address_proves_that_it_is_empty() {
        let is_empty = async |own: BootstrapSecret, advertised: Option<&str>, is_founder: bool| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let caller = secret("a");
            let claimed = Machine { address: advertised.unwrap_or(&address), is_founder };
            tokio::select! {
                never = own.announce_emptiness(listener, claimed) => match never {},
                answer = caller.is_empty(Machine::among(&["caller:7402"], &address)) => answer.unwrap(),
            }
        };
        assert!(is_empty(secret("a"), None, false).await);
        assert!(!is_empty(secret("b"), None, false).await);
        assert!(!is_empty(secret("a"), Some("another:7402"), false).await);
        assert!(!is_empty(secret("a"), None, true).await, "both would found a cluster");
    }
}
