//! The checksums that S3 clients send and ask for. Ratoon's own verification uses BLAKE3 instead.

use bytes::{Buf, Bytes};
use crc_fast::CrcAlgorithm;
use data_encoding::BASE64;
use hyper::HeaderMap;
use s3s::S3ErrorCode;
use s3s::checksum::ChecksumHasher;
use s3s::dto::{Checksum, ChecksumType};

use super::content::text;
use super::{Outcome, refusal};
use ratoon_core::files::File;
use ratoon_core::proto::v1::S3Checksum;

const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];
/// More checksums of parts would not fit into the record.
const PARTS_MAX: usize = 1_000;

fn header(algorithm: &str) -> String {
    format!("x-amz-checksum-{algorithm}")
}

fn crc(algorithm: &str) -> Option<CrcAlgorithm> {
    match algorithm {
        "crc32" => Some(CrcAlgorithm::Crc32IsoHdlc),
        "crc32c" => Some(CrcAlgorithm::Crc32Iscsi),
        "crc64nvme" => Some(CrcAlgorithm::Crc64Nvme),
        _ => None,
    }
}

/// The checksum, without a value, that a request announces for its body.
pub(super) fn of_body(headers: &HeaderMap) -> Option<S3Checksum> {
    let trailer = text(headers, "x-amz-trailer").unwrap_or_default().to_ascii_lowercase();
    let algorithm =
        ALGORITHMS.iter().find(|it| headers.contains_key(header(it)) || trailer == header(it))?;
    Some(S3Checksum { algorithm: algorithm.to_string(), ..S3Checksum::default() })
}

/// The same for a multipart upload.
pub(super) fn of_upload(headers: &HeaderMap) -> Outcome<Option<S3Checksum>> {
    let Some(algorithm) = text(headers, &header("algorithm")).map(str::to_ascii_lowercase) else {
        return Ok(None);
    };
    let is_composite = text(headers, &header("type"))
        .map_or(algorithm != "crc64nvme", |it| it == ChecksumType::COMPOSITE);
    match ALGORITHMS.contains(&&*algorithm) && (is_composite || crc(&algorithm).is_some()) {
        true => Ok(Some(S3Checksum { algorithm, is_composite, ..S3Checksum::default() })),
        false => {
            Err(refusal(S3ErrorCode::NotImplemented, "this kind of checksum is not supported"))
        }
    }
}

pub(super) struct Hasher(String, pub ChecksumHasher);

impl Hasher {
    pub fn new(kind: Option<&S3Checksum>) -> Hasher {
        let algorithm = kind.map_or("", |it| &it.algorithm);
        let hasher = ChecksumHasher {
            crc32: (algorithm == "crc32").then(Default::default),
            crc32c: (algorithm == "crc32c").then(Default::default),
            crc64nvme: (algorithm == "crc64nvme").then(Default::default),
            sha1: (algorithm == "sha1").then(Default::default),
            sha256: (algorithm == "sha256").then(Default::default),
        };
        Hasher(algorithm.to_owned(), hasher)
    }

    pub fn finish(self) -> Option<S3Checksum> {
        let all = self.1.finalize();
        let text = all
            .checksum_crc32
            .or(all.checksum_crc32c)
            .or(all.checksum_crc64nvme)
            .or(all.checksum_sha1)
            .or(all.checksum_sha256)?;
        Some(S3Checksum {
            algorithm: self.0,
            value: BASE64.decode(text.as_bytes()).ok()?.into(),
            ..S3Checksum::default()
        })
    }
}

/// The checksum of a completed upload. None: a part lacks a checksum of this kind.
pub(super) fn combine(kind: S3Checksum, parts: &[File]) -> Option<S3Checksum> {
    let empty = Hasher::new(Some(&kind)).finish()?.value;
    let sums = parts.iter().map(|part| {
        let sum = part.checksum.clone()?;
        (sum.algorithm == kind.algorithm && sum.value.len() == empty.len()).then_some(sum.value)
    });
    let sums: Vec<Bytes> = sums.collect::<Option<_>>()?;
    let value = if kind.is_composite {
        let mut hasher = Hasher::new(Some(&kind));
        hasher.1.update(&sums.concat());
        hasher.finish()?.value
    } else {
        let crc = crc(&kind.algorithm)?;
        let whole = sums.iter().zip(parts).fold(0, |whole, (sum, part)| {
            crc_fast::checksum_combine(crc, whole, sum.clone().get_uint(sum.len()), part.size)
        });
        Bytes::copy_from_slice(&whole.to_be_bytes()[8 - empty.len()..])
    };
    Some(S3Checksum {
        value,
        parts: if sums.len() <= PARTS_MAX { sums } else { Vec::new() },
        ..kind
    })
}

/// Fails if the headers have a checksum that is not that of the file.
pub(super) fn verify(file: &File, headers: &HeaderMap) -> Outcome<()> {
    let differs = ALGORITHMS.iter().any(|algorithm| {
        let own = file
            .checksum
            .as_ref()
            .filter(|it| it.algorithm == *algorithm)
            .map(|it| BASE64.encode(&it.value));
        text(headers, &header(algorithm))
            .is_some_and(|sent| sent.split('-').next() != own.as_deref())
    });
    if differs {
        Err(refusal(S3ErrorCode::BadDigest, "the content does not have the announced checksum"))
    } else {
        Ok(())
    }
}

/// The checksum of a file, or of one of its parts, for an answer.
pub(super) fn shown(file: &File, part: Option<i32>) -> Option<Checksum> {
    let sum = file.checksum.as_ref()?;
    let text = match part.filter(|_| !file.part_sizes.is_empty()) {
        Some(number) => BASE64.encode(sum.parts.get((number as usize).checked_sub(1)?)?),
        None if sum.is_composite => {
            format!("{}-{}", BASE64.encode(&sum.value), file.part_sizes.len())
        }
        None => BASE64.encode(&sum.value),
    };
    let [checksum_crc32, checksum_crc32c, checksum_crc64nvme, checksum_sha1, checksum_sha256] =
        ALGORITHMS.map(|it| (it == sum.algorithm).then(|| text.clone()));
    let kind = if sum.is_composite { ChecksumType::COMPOSITE } else { ChecksumType::FULL_OBJECT };
    let checksum_type = Some(ChecksumType::from_static(kind));
    Some(Checksum {
        checksum_crc32,
        checksum_crc32c,
        checksum_crc64nvme,
        checksum_sha1,
        checksum_sha256,
        checksum_type,
    })
}

/// An answer that has only a checksum, and the further fields of `Checksum` that are named.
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
