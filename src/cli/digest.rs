//! `cluster digest`: compares the content of all nodes at one index.

use serde_json::json;

use super::context::Context;
use super::failure::CliError;
use super::output::extended;
use super::text;
use ratoon_api::types::{Code, Failure};
use ratoon_api::v1;

/// Runs `cluster digest`. The exit code is 1 if nodes differ, and 4 if some nodes could not be compared.
pub async fn run(context: &Context) -> Result<(), CliError> {
    let response = context.for_long_calls(&context.default_client()?).digest().await?;
    let comparison = compare(&response.digests);
    let document = extended(&response, json!({"equal": comparison == Comparison::Equal}));
    context.output.result(document, &table(&response))?;
    match comparison {
        Comparison::Equal => Ok(()),
        Comparison::Different => Err(CliError::negative(
            "content_differs",
            format!("nodes have different content at index {}", response.index),
            "`ratoon cluster scrub --now` repairs the node that differs from the majority",
        )),
        Comparison::Incomplete => Err(Failure::new(
            Code::Unavailable,
            "not every node could be compared",
        )
        .hint("see the table for the reason; try again once `ratoon status` reaches all nodes")
        .into()),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Comparison {
    /// All nodes are equal.
    Equal,
    /// At least two nodes differ.
    Different,
    /// Some nodes are unreachable; the others are equal.
    Incomplete,
}

fn compare(digests: &[v1::NodeDigest]) -> Comparison {
    let mut answered = digests.iter().filter(|digest| digest.error.is_empty());
    let Some(first) = answered.next() else { return Comparison::Incomplete };
    let fingerprint =
        |digest: &v1::NodeDigest| (digest.digest.clone(), digest.records, digest.bytes);
    if answered.any(|digest| fingerprint(digest) != fingerprint(first)) {
        return Comparison::Different;
    }
    if digests.iter().all(|digest| digest.error.is_empty()) {
        Comparison::Equal
    } else {
        Comparison::Incomplete
    }
}

fn table(response: &v1::DigestResponse) -> String {
    let rows = response.digests.iter().map(|digest| {
        if !digest.error.is_empty() {
            let blank = || "-".to_owned();
            let reason = format!("not compared: {}", digest.error);
            return vec![digest.id.to_string(), blank(), blank(), reason];
        }
        vec![
            digest.id.to_string(),
            digest.records.to_string(),
            text::size(digest.bytes),
            data_encoding::HEXLOWER.encode(&digest.digest),
        ]
    });
    let table = text::table(&["NODE", "RECORDS", "SIZE", "DIGEST"], &[0, 1, 2], rows.collect());
    format!("content at index {}\n{table}", response.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(id: u64, byte: u8, error: &str) -> v1::NodeDigest {
        let mut digest = v1::NodeDigest { id, digest: vec![byte].into(), ..Default::default() };
        digest.error = error.to_owned();
        digest
    }

    #[test]
    fn the_comparison_succeeds_only_if_all_nodes_answer_and_are_equal() {
        let down = "no answer";
        assert_eq!(compare(&[digest(1, 7, ""), digest(2, 7, "")]), Comparison::Equal);
        assert_eq!(compare(&[digest(1, 7, ""), digest(2, 8, "")]), Comparison::Different);
        assert_eq!(compare(&[digest(1, 7, ""), digest(2, 7, down)]), Comparison::Incomplete);
        assert_eq!(compare(&[digest(1, 7, down)]), Comparison::Incomplete);
        assert_eq!(compare(&[]), Comparison::Incomplete);
        let worst = [digest(1, 7, ""), digest(2, 7, down), digest(3, 8, "")];
        assert_eq!(compare(&worst), Comparison::Different);
    }
}
