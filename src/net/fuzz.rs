//! Fuzz targets for frames, certificates and certificate requests, the encrypted CA key, and the
//! files of an identity.
#![allow(clippy::unwrap_used)]

use std::fs;

use bytes::Bytes;
use ratoon_fuzz::{Target, Verdict, bounded};
use ratoon_model::types::{ClusterId, NodeId};

use super::frame::{FrameAssembler, header};
use super::secrets::{decrypt_ca_key, encrypt_ca_key};
use super::testing::{authority, client, founder, identity};
use super::{Identity, NetError, PrivateKey, PublicKey, parse_certificate};

/// Length limit for frames in the fuzz target.
const FRAME_BYTES_MAX: usize = 4096;

/// Reads all frames of `stream`, which arrives in pieces. `pieces` has their maximum lengths, and
/// is repeated until the stream ends.
fn read_frames(stream: &[u8], pieces: &[usize]) -> Result<Vec<Bytes>, NetError> {
    let mut assembler = FrameAssembler::default();
    let mut rest = Bytes::copy_from_slice(stream);
    let mut pieces = pieces.iter().cycle();
    let mut frames = Vec::new();
    loop {
        let wanted = assembler.wanted(FRAME_BYTES_MAX)?;
        if wanted == 0 {
            frames.push(assembler.take());
        } else if rest.is_empty() {
            return assembler.end().map(|()| frames);
        } else {
            let piece = (*pieces.next().unwrap()).min(wanted).min(rest.len());
            assembler.push(rest.split_to(piece));
        }
    }
}

#[test]
fn frames() {
    let stream = |frames: &[&[u8]]| {
        let framed = frames.iter().map(|frame| [&header(frame.len()).unwrap()[..], frame].concat());
        framed.collect::<Vec<_>>().concat()
    };
    let examples = vec![
        ("one", stream(&[b"frame"])),
        ("three", stream(&[b"first", b"", &[7; 300]])),
        ("none", stream(&[])),
    ];
    Target::new("frames", examples).run(|input| {
        let whole = bounded(input, || read_frames(input, &[usize::MAX]));
        let pieces = bounded(input, || read_frames(input, &[1, 5, 300]));
        match (&whole, &pieces) {
            (Ok(whole), Ok(pieces)) => {
                assert_eq!(whole, pieces);
                let frames: Vec<&[u8]> = whole.iter().map(|frame| &frame[..]).collect();
                assert_eq!(stream(&frames), input);
            }
            (Err(one), Err(other)) => assert_eq!(one.to_string(), other.to_string()),
            (one, other) => panic!("{one:?} in one piece, {other:?} in several"),
        }
        Verdict::of(&whole)
    });
}

#[test]
fn certificates() {
    let authority = authority(1);
    let node = identity(&founder(1), 2);
    let (client_pem, _) = client(&authority, "admin");
    let base64: String = client_pem.lines().filter(|line| !line.starts_with('-')).collect();
    let client = data_encoding::BASE64.decode(base64.as_bytes()).unwrap();
    let examples = vec![("node", node.chain()[0].clone()), ("client", client)];
    Target::new("certificate", examples).run(|input| {
        let subject = bounded(input, || parse_certificate(input));
        if let Ok((subject, _)) = &subject {
            let parsed = super::Subject::parse(&subject.uri());
            assert_eq!(parsed.as_ref(), Some(subject));
        }
        Verdict::of(&subject)
    });
}

#[test]
fn certificate_requests() {
    let founder = founder(1);
    let request = PrivateKey::generate().unwrap().request().unwrap();
    Target::new("certificate-request", vec![("node", request)]).run(|input| {
        let result = bounded(input, || founder.sponsor(NodeId(2), &PublicKey::of_request(input)?));
        if let Ok(chain) = &result {
            // The certificate names only this node, whatever was requested.
            let (subject, _) = parse_certificate(&chain[0]).unwrap();
            assert_eq!(subject.to_string(), "node 2");
            assert_eq!(subject.cluster(), ClusterId([1; 16]));
        }
        Verdict::of(&result)
    });
}

#[test]
fn encrypted_ca_keys() {
    let cluster = ClusterId([1; 16]);
    let secret = [2; 32];
    let key = b"the key of an authority";
    let encrypted = encrypt_ca_key(cluster, &secret, key).unwrap();
    let earlier = encrypt_ca_key(cluster, &secret, b"").unwrap();
    Target::new("encrypted-key", vec![("key", encrypted), ("empty", earlier)]).run(|input| {
        let opened = bounded(input, || decrypt_ca_key(cluster, &secret, input));
        // Nobody can produce a valid ciphertext without the secret.
        if let Ok(opened) = &opened {
            assert!(opened == key || opened.is_empty());
        }
        assert!(decrypt_ca_key(ClusterId([9; 16]), &secret, input).is_err());
        Verdict::of(&opened)
    });
}

#[test]
fn files_of_an_identity() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("identity");
    identity(&founder(1), 2).create(&directory).unwrap();
    let mut paths: Vec<_> =
        fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let contents: Vec<Vec<u8>> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
    // The first byte of an input selects the file to replace; the rest is its new content.
    let names = ["first", "second"];
    assert_eq!(names.len(), contents.len());
    let examples = (0..)
        .zip(&contents)
        .map(|(number, content)| (names[usize::from(number)], [&[number][..], content].concat()));
    let examples: Vec<(&'static str, Vec<u8>)> = examples.collect();
    let target = Target { is_generated: true, ..Target::new("identity", examples) };
    target.run(|input| {
        let Some((number, content)) = input.split_first() else { return Verdict::Refused };
        let Some(path) = paths.get(usize::from(*number)) else { return Verdict::Refused };
        fs::write(path, content).unwrap();
        let result = bounded(input, || Identity::load(&directory));
        fs::write(path, &contents[usize::from(*number)]).unwrap();
        Verdict::of(&result)
    });
}
