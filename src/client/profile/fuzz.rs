//! Fuzz target: the file of a profile.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt;

use super::*;
use ratoon_fuzz::{Target, Verdict, bounded};

/// The private key, which no message may contain.
const SECRET: &str = "hunter2";

#[test]
fn profiles() {
    let root = tempfile::tempdir().unwrap();
    let whole = Profile {
        endpoints: vec!["10.0.0.1:7402".into(), "node-2.example.com:7402".into()],
        server_name: "api.00000000000000000000000000000001.ratoon".into(),
        ca_pem: "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n".into(),
        certificate_pem: "certificate".into(),
        key_pem: SECRET.into(),
        file: None,
    };
    let path = whole.save_to(root.path(), "default").unwrap();
    let example = |profile: &Profile| profile.to_toml().unwrap().into_bytes();
    let joining =
        Profile { certificate_pem: String::new(), key_pem: String::new(), ..whole.clone() };
    let examples = vec![("whole", example(&whole)), ("joining", example(&joining))];
    let words =
        &["endpoints", "ca_pem", "key_pem", "=", "[", "]", "\"", "'''", "\"\"\"", "\\", "\n"];
    Target { words, ..Target::new("profile", examples) }.run(|input| {
        fs::write(&path, input).unwrap();
        let result = bounded(input, || Profile::load_from(root.path(), "default"));
        match &result {
            Ok(profile) => {
                let path = profile.save_to(root.path(), "default").unwrap();
                assert_eq!(&Profile::load_from(root.path(), "default").unwrap(), profile);
                assert!(fs::metadata(path).unwrap().permissions().mode() & 0o077 == 0);
            }
            Err(failure) => {
                // A message may quote the secret only where it is not the value of `key_pem`.
                let text = String::from_utf8_lossy(input);
                let is_key = text.matches(SECRET).count() == 1
                    && text.lines().any(|line| line == format!("key_pem = {SECRET:?}"));
                let message = format!("{failure:?}");
                assert!(!is_key || !message.contains(SECRET), "the key is shown: {message}");
            }
        }
        Verdict::of(&result)
    });
}
