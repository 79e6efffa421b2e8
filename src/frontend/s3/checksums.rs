//! The checksums that S3 clients send and ask for in `x-amz-checksum-*` headers. They are stored
//! with the file. Ratoon's own verification uses BLAKE3 instead. A checksum is verified or refused,
//! and never ignored.
//!
//! An object that was uploaded in parts has one of two kinds of checksum:
//!
//! - *Composite*: the checksum of the parts' checksums, shown as `VALUE-PARTS`.
//! - *Full object*: the checksum of all bytes. Only a CRC can be combined from the checksums of the
//!   parts.
//!
//! A *blank* checksum names its algorithm and kind, but has no value yet. "The library" is the
//! crate `s3s`.

use bytes::{Buf, Bytes};
use crc_fast::CrcAlgorithm;
use data_encoding::BASE64;
use hyper::HeaderMap;
use ratoon_core::features::files::File;
use ratoon_model::limits::FILE_INLINE_BYTES_MAX;
use ratoon_model::proto::v1::S3Checksum;
use s3s::crypto::{Checksum as Digester, Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
use s3s::dto::{Checksum, ChecksumType, CompletedPart};

use super::error::{Outcome, Refusal, refusal};
use super::header_text;

/// The maximum number of part checksums that are stored. More would not fit into the record.
const PART_CHECKSUMS_MAX: usize = 1_000;
const HEADER_PREFIX: &str = "x-amz-checksum-";
/// The headers that ask for an algorithm, but have no value of it.
const ALGORITHM_HEADERS: [&str; 2] = ["x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    const ALL: [Algorithm; 5] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    /// Returns the algorithm of a stored checksum; `None` if a writer other than this endpoint has
    /// stored an unknown name.
    pub fn of(checksum: &S3Checksum) -> Option<Algorithm> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name() == checksum.algorithm)
    }

    /// The algorithms of the checksums that a request sends in headers, or announces as trailers.
    pub fn of_body(headers: &HeaderMap) -> impl Iterator<Item = Algorithm> {
        Self::ALL.into_iter().filter(|algorithm| {
            let header = algorithm.header();
            headers.contains_key(&header) || trailer_names(headers).any(|name| name == header)
        })
    }

    /// The algorithm that a request asks the endpoint to compute.
    pub fn requested(headers: &HeaderMap) -> Outcome<Option<Algorithm>> {
        let name = ALGORITHM_HEADERS.iter().find_map(|header| headers.get(*header));
        name.map(|name| Algorithm::named(name.as_bytes())).transpose()
    }

    fn named(name: &[u8]) -> Outcome<Algorithm> {
        let is_named = |known: &Algorithm| known.name().as_bytes().eq_ignore_ascii_case(name);
        Self::ALL.into_iter().find(is_named).ok_or_else(unsupported)
    }

    /// The algorithm of a header that has the value of a checksum; `None` for other headers.
    fn of_header(name: &str) -> Outcome<Option<Algorithm>> {
        match name.strip_prefix(HEADER_PREFIX) {
            None | Some("algorithm" | "mode" | "type") => Ok(None),
            Some(name) => Algorithm::named(name.as_bytes()).map(Some),
        }
    }

    /// A checksum of a whole object that has no value yet.
    pub fn blank(self) -> S3Checksum {
        S3Checksum { algorithm: self.name().to_owned(), ..S3Checksum::default() }
    }

    fn name(self) -> &'static str {
        match self {
            Algorithm::Crc32 => "crc32",
            Algorithm::Crc32c => "crc32c",
            Algorithm::Crc64Nvme => "crc64nvme",
            Algorithm::Sha1 => "sha1",
            Algorithm::Sha256 => "sha256",
        }
    }

    fn header(self) -> String {
        format!("{HEADER_PREFIX}{}", self.name())
    }

    fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Algorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Algorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Algorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Algorithm::Sha1 | Algorithm::Sha256 => None,
        }
    }

    fn digest(self, data: &[u8]) -> Bytes {
        let mut hasher = Hasher::new(self);
        hasher.update(data);
        hasher.finish().value
    }
}

pub(super) struct Hasher {
    algorithm: Algorithm,
    state: Box<dyn HasherState>,
}

impl Hasher {
    pub fn new(algorithm: Algorithm) -> Hasher {
        let state: Box<dyn HasherState> = match algorithm {
            Algorithm::Crc32 => Box::new(Crc32::new()),
            Algorithm::Crc32c => Box::new(Crc32c::new()),
            Algorithm::Crc64Nvme => Box::new(Crc64Nvme::new()),
            Algorithm::Sha1 => Box::new(Sha1::new()),
            Algorithm::Sha256 => Box::new(Sha256::new()),
        };
        Hasher { algorithm, state }
    }

    pub fn update(&mut self, data: &[u8]) {
        self.state.add(data);
    }

    pub fn finish(self) -> S3Checksum {
        S3Checksum { value: self.state.into_value(), ..self.algorithm.blank() }
    }
}

/// A wrapper for the library's trait for hashers, which cannot be used as a trait object.
trait HasherState: Send {
    fn add(&mut self, data: &[u8]);
    fn into_value(self: Box<Self>) -> Bytes;
}

impl<T: Digester + Send> HasherState for T {
    fn add(&mut self, data: &[u8]) {
        self.update(data);
    }

    fn into_value(self: Box<Self>) -> Bytes {
        Bytes::copy_from_slice((*self).finalize().as_ref())
    }
}

/// Refuses a request that names an unknown algorithm anywhere, before its body is read.
pub(super) fn require_known(headers: &HeaderMap) -> Outcome<()> {
    for name in headers.keys().map(ToString::to_string).chain(trailer_names(headers)) {
        Algorithm::of_header(&name)?;
    }
    Algorithm::requested(headers).map(drop)
}

/// The trailers that a request announces, in lower case.
pub(super) fn trailer_names(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let names = header_text(headers, "x-amz-trailer").into_iter().flat_map(|list| list.split(','));
    names.map(|name| name.trim().to_ascii_lowercase())
}

fn unsupported() -> Refusal {
    refusal!(
        NotImplemented,
        "this kind of checksum is not supported; use CRC32, CRC32C, CRC64NVME, SHA1 or SHA256"
    )
}

/// The checksum, still without a value, that a new multipart upload asks for.
pub(super) fn of_upload(headers: &HeaderMap) -> Outcome<Option<S3Checksum>> {
    let Some(algorithm) = Algorithm::requested(headers)? else { return Ok(None) };
    let is_composite = match header_text(headers, "x-amz-checksum-type") {
        Some(kind) => kind == ChecksumType::COMPOSITE,
        // The defaults of S3.
        None => algorithm != Algorithm::Crc64Nvme,
    };
    // Completion reads no content, and only a CRC can be computed from the checksums of the parts.
    if !is_composite && algorithm.crc().is_none() {
        return Err(unsupported());
    }
    Ok(Some(S3Checksum { is_composite, ..algorithm.blank() }))
}

/// Computes the value of `blank` for a completed upload. None: a part lacks such a checksum.
pub(super) fn combine(blank: S3Checksum, parts: &[File]) -> Option<S3Checksum> {
    let algorithm = Algorithm::of(&blank)?;
    let value_bytes = algorithm.digest(b"").len();
    let value_of = |part: &File| {
        let checksum = part.checksum.as_ref()?;
        let fits = checksum.algorithm == blank.algorithm && checksum.value.len() == value_bytes;
        fits.then(|| checksum.value.clone())
    };
    let values: Vec<Bytes> = parts.iter().map(value_of).collect::<Option<_>>()?;
    let value = if blank.is_composite {
        algorithm.digest(&values.concat())
    } else {
        let crc = algorithm.crc()?;
        let mut whole = 0;
        for (value, part) in values.iter().zip(parts) {
            let part_crc = value.clone().get_uint(value_bytes);
            whole = crc_fast::checksum_combine(crc, whole, part_crc, part.size);
        }
        // A CRC of 32 bits is in the last four bytes.
        Bytes::copy_from_slice(&whole.to_be_bytes()[size_of::<u64>() - value_bytes..])
    };
    let parts = if values.len() <= PART_CHECKSUMS_MAX { values } else { Vec::new() };
    Some(S3Checksum { value, parts, ..blank })
}

/// Fails if the headers have a checksum that differs from the file's checksum.
pub(super) fn verify(file: &File, headers: &HeaderMap) -> Outcome<()> {
    verify_among(file.checksum.as_slice(), file.part_sizes.len(), headers)
}

/// Fails unless each checksum in the headers is among `actual`, those of content with so many parts.
pub(super) fn verify_among(
    actual: &[S3Checksum],
    parts: usize,
    headers: &HeaderMap,
) -> Outcome<()> {
    let suffix = format!("-{parts}");
    for (name, value) in headers {
        let Some(algorithm) = Algorithm::of_header(name.as_str())? else { continue };
        // A composite checksum may end with the number of parts.
        let announced = value.as_bytes();
        let announced = announced.strip_suffix(suffix.as_bytes()).unwrap_or(announced);
        if !is_among(actual, algorithm, announced) {
            return Err(refusal!(BadDigest, "the content does not have the announced checksum"));
        }
    }
    Ok(())
}

/// Whether a stored part has the checksums that a request for completion lists for it.
pub(super) fn fit_part(listed: &CompletedPart, file: &File) -> bool {
    let values = [
        (Algorithm::Crc32, &listed.checksum_crc32),
        (Algorithm::Crc32c, &listed.checksum_crc32c),
        (Algorithm::Crc64Nvme, &listed.checksum_crc64nvme),
        (Algorithm::Sha1, &listed.checksum_sha1),
        (Algorithm::Sha256, &listed.checksum_sha256),
    ];
    values.into_iter().all(|(algorithm, value)| match value.as_deref() {
        None | Some("") => true,
        Some(value) => is_among(file.checksum.as_slice(), algorithm, value.as_bytes()),
    })
}

fn is_among(actual: &[S3Checksum], algorithm: Algorithm, base64: &[u8]) -> bool {
    actual.iter().any(|checksum| {
        checksum.algorithm == algorithm.name()
            && BASE64.encode(&checksum.value).as_bytes() == base64
    })
}

/// The checksum of an object, for a read. A plain value has no place for the checksum with which it
/// was sent, so a small one gets those of all algorithms.
pub(super) fn of_object(file: &File) -> Option<Checksum> {
    let is_at_hand =
        file.inline.len() as u64 == file.size && file.inline.len() <= FILE_INLINE_BYTES_MAX;
    if file.checksum.is_some() || !is_at_hand {
        return of_file(file);
    }
    let value = |algorithm: Algorithm| Some(BASE64.encode(&algorithm.digest(&file.inline)));
    Some(Checksum {
        checksum_crc32: value(Algorithm::Crc32),
        checksum_crc32c: value(Algorithm::Crc32c),
        checksum_crc64nvme: value(Algorithm::Crc64Nvme),
        checksum_sha1: value(Algorithm::Sha1),
        checksum_sha256: value(Algorithm::Sha256),
        checksum_type: Some(ChecksumType::from_static(ChecksumType::FULL_OBJECT)),
    })
}

/// The checksum of a whole file, for a response.
pub(super) fn of_file(file: &File) -> Option<Checksum> {
    let checksum = file.checksum.as_ref()?;
    let mut text = BASE64.encode(&checksum.value);
    if checksum.is_composite {
        text = format!("{text}-{}", file.part_sizes.len());
    }
    for_response(checksum, text)
}

/// Returns the checksum of one part. Parts count from 1. A file that was not uploaded in parts is
/// its own only part.
pub(super) fn of_part(file: &File, number: i32) -> Option<Checksum> {
    if file.part_sizes.is_empty() {
        return of_object(file);
    }
    let checksum = file.checksum.as_ref()?;
    let position = usize::try_from(number).ok()?.checked_sub(1)?;
    for_response(checksum, BASE64.encode(checksum.parts.get(position)?))
}

fn for_response(stored: &S3Checksum, text: String) -> Option<Checksum> {
    let kind =
        if stored.is_composite { ChecksumType::COMPOSITE } else { ChecksumType::FULL_OBJECT };
    let mut checksum =
        Checksum { checksum_type: Some(ChecksumType::from_static(kind)), ..Checksum::default() };
    let field = match Algorithm::of(stored)? {
        Algorithm::Crc32 => &mut checksum.checksum_crc32,
        Algorithm::Crc32c => &mut checksum.checksum_crc32c,
        Algorithm::Crc64Nvme => &mut checksum.checksum_crc64nvme,
        Algorithm::Sha1 => &mut checksum.checksum_sha1,
        Algorithm::Sha256 => &mut checksum.checksum_sha256,
    };
    *field = Some(text);
    Some(checksum)
}

/// Builds the response type `$output` with the fields of a checksum, and defaults for the rest. The
/// library repeats these fields in each response type. Pass `checksum_type` for the types that have
/// it.
macro_rules! with_checksum {
    ($output:ident, $checksum:expr $(, $field:ident)?) => {{
        let sum: Checksum = $checksum.unwrap_or_default();
        $output {
            checksum_crc32: sum.checksum_crc32,
            checksum_crc32c: sum.checksum_crc32c,
            checksum_crc64nvme: sum.checksum_crc64nvme,
            checksum_sha1: sum.checksum_sha1,
            checksum_sha256: sum.checksum_sha256,
            $($field: sum.$field,)?
            ..Default::default()
        }
    }};
}
pub(super) use with_checksum;

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::s3::testing::{code, headers};

    fn part(algorithm: Algorithm, content: &[u8]) -> File {
        let checksum = S3Checksum { value: algorithm.digest(content), ..algorithm.blank() };
        File { size: content.len() as u64, checksum: Some(checksum), ..File::default() }
    }

    #[test]
    fn each_algorithm_computes_its_published_check_value() {
        let values = Algorithm::ALL.map(|kind| HEXLOWER.encode(&kind.digest(b"123456789")));
        let published = [
            "cbf43926",
            "e3069283",
            "ae8b14860a799888",
            "f7c3bc1d808e04732adf679965ccc34ca7ae3441",
            "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225",
        ];
        assert_eq!(values, published);
    }

    #[test]
    fn a_request_chooses_the_algorithm_by_a_header_or_a_trailer() {
        let chosen = |name, value| Algorithm::of_body(&headers(&[(name, value)])).next();
        assert_eq!(chosen("x-amz-checksum-sha1", "x"), Some(Algorithm::Sha1));
        assert_eq!(chosen("x-amz-trailer", "X-Amz-Checksum-CRC32C"), Some(Algorithm::Crc32c));
        assert_eq!(chosen("x-amz-checksum-mode", "ENABLED"), None);
    }

    #[test]
    fn an_upload_can_ask_only_for_a_checksum_that_follows_from_those_of_its_parts() {
        let is_composite = |algorithm: &str, kind: Option<&str>| {
            let mut request = vec![("x-amz-checksum-algorithm", algorithm)];
            request.extend(kind.map(|kind| ("x-amz-checksum-type", kind)));
            of_upload(&headers(&request)).ok().map(|blank| blank.unwrap().is_composite)
        };
        assert_eq!(is_composite("SHA256", None), Some(true));
        assert_eq!(is_composite("CRC32", None), Some(true));
        assert_eq!(is_composite("CRC64NVME", None), Some(false));
        assert_eq!(is_composite("CRC32", Some("FULL_OBJECT")), Some(false));
        assert_eq!(is_composite("SHA256", Some("FULL_OBJECT")), None);
        assert_eq!(is_composite("MD5", None), None);
    }

    #[test]
    fn the_crcs_of_parts_combine_to_the_crc_of_the_whole_content() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme] {
            let parts = [part(algorithm, b"1234"), part(algorithm, b"56789")];
            let combined = combine(algorithm.blank(), &parts).unwrap();
            assert_eq!(combined.value, algorithm.digest(b"123456789"), "{algorithm:?}");
        }
    }

    #[test]
    fn a_composite_checksum_covers_the_checksums_of_the_parts_and_counts_them() {
        let sha1 = Algorithm::Sha1;
        let blank = S3Checksum { is_composite: true, ..sha1.blank() };
        let checksum = combine(blank, &[part(sha1, b"a"), part(sha1, b"b")]);
        let file = File { checksum, part_sizes: vec![1, 1], ..File::default() };
        let both = sha1.digest(&[sha1.digest(b"a"), sha1.digest(b"b")].concat());
        let expected = format!("{}-2", BASE64.encode(&both));
        assert_eq!(code(verify(&file, &headers(&[("x-amz-checksum-sha1", &expected)]))), "OK");
        assert_eq!(of_file(&file).unwrap().checksum_sha1, Some(expected));
        let second = BASE64.encode(&sha1.digest(b"b"));
        assert_eq!(of_part(&file, 2).unwrap().checksum_sha1, Some(second));
        assert!([-1, 0, 3].iter().all(|number| of_part(&file, *number).is_none()));
    }

    #[test]
    fn an_upload_has_no_checksum_unless_every_part_has_one_of_its_algorithm() {
        let crc32 = Algorithm::Crc32;
        let oversized = S3Checksum { value: vec![0; 9].into(), ..crc32.blank() };
        let oversized = File { checksum: Some(oversized), ..File::default() };
        for other in [File::default(), part(Algorithm::Crc32c, b"b"), oversized] {
            assert_eq!(combine(crc32.blank(), &[part(crc32, b"a"), other]), None);
        }
    }

    #[test]
    fn the_checksums_of_parts_are_kept_only_while_they_fit_into_the_record() {
        let kept = |count| {
            let parts = vec![part(Algorithm::Crc32, b"a"); count];
            combine(Algorithm::Crc32.blank(), &parts).unwrap().parts.len()
        };
        assert_eq!([1_000, 1_001].map(kept), [1_000, 0]);
    }

    #[test]
    fn an_announced_checksum_must_have_the_algorithm_and_the_value_of_the_file() {
        let file = part(Algorithm::Crc32, b"123456789");
        let verified = |name, value| code(verify(&file, &headers(&[(name, value)])));
        assert_eq!(verified("x-amz-checksum-crc32", "y/Q5Jg=="), "OK");
        assert_eq!(verified("x-amz-checksum-crc32", "AAAAAA=="), "BadDigest");
        assert_eq!(verified("x-amz-checksum-crc32c", "y/Q5Jg=="), "BadDigest");
    }
}
