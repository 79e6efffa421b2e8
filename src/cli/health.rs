//! The health conditions of a cluster, as `status` shows and checks them.

use ratoon_api::types::{ConditionCode, Severity, printable};
use ratoon_api::v1::HealthCondition;

use super::failure::CliError;
use super::text;

/// The text lists at most this many health conditions per group, because forty sites may lag at the
/// same time.
const LISTED_OF_CODE_MAX: usize = 10;

/// `ok`, `warning` or `critical`. Notices do not count.
pub fn summary(conditions: &[HealthCondition]) -> String {
    match conditions.iter().map(HealthCondition::severity).max() {
        None | Some(Severity::Notice) => "ok".to_owned(),
        Some(worst) => worst.name(),
    }
}

pub fn code(name: &str) -> Result<ConditionCode, String> {
    ConditionCode::parse(name).ok_or_else(|| {
        "this is not the code of a condition; `ratoon status` shows the codes".to_owned()
    })
}

/// The health conditions grouped by code and advice. None if there are none.
pub fn list(conditions: &[HealthCondition]) -> Option<String> {
    let mut groups = Vec::new();
    for of_code in conditions.chunk_by(|one, next| one.code == next.code) {
        let mut of_code = of_code.to_vec();
        of_code.sort_by(|one, next| one.advice.cmp(&next.advice));
        groups.extend(of_code.chunk_by(|one, next| one.advice == next.advice).map(group));
    }
    (!groups.is_empty()).then(|| groups.join("\n"))
}

fn group(conditions: &[HealthCondition]) -> String {
    let first = &conditions[0];
    let mut lines = vec![format!("{} {}", first.severity().name().to_uppercase(), first.code)];
    // Messages may quote what another cluster has sent.
    let line = |found: &HealthCondition| {
        let message = printable(found.message.as_bytes());
        match found.age_ms {
            ..1_000 => format!("  {message}"),
            age_ms => format!("  {message} (for {})", text::seconds(age_ms)),
        }
    };
    lines.extend(conditions.iter().take(LISTED_OF_CODE_MAX).map(line));
    if let more @ 1.. = conditions.len().saturating_sub(LISTED_OF_CODE_MAX) {
        lines.push(format!("  and {more} more; --json has all"));
    }
    lines.push(format!("  to do: {}", first.advice));
    lines.join("\n")
}

pub fn check(conditions: &[HealthCondition], ignored: &[ConditionCode]) -> Result<(), CliError> {
    let counts = |found: &&HealthCondition| {
        found.severity() > Severity::Notice
            && !ignored.iter().any(|code| code.as_str() == found.code)
    };
    let problems: Vec<String> = conditions
        .iter()
        .filter(counts)
        .map(|found| format!("{}: {}", found.code, found.message))
        .collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(CliError::negative("degraded", problems.join("; "), "`ratoon status` says what to do"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {

    use super::*;

    fn condition(code: ConditionCode) -> HealthCondition {
        let severity = code.severity().into();
        let advice = code.advice().to_owned();
        HealthCondition {
            code: code.as_str().to_owned(),
            severity,
            advice,
            message: "what".into(),
            ..Default::default()
        }
    }

    #[test]
    fn every_condition_is_listed_and_fails_the_check_unless_it_is_a_notice_or_ignored() {
        for code in ConditionCode::ALL {
            let conditions = [condition(*code)];
            let listed = list(&conditions).unwrap();
            assert!(listed.contains(code.as_str()) && listed.contains(code.advice()), "{listed}");
            let is_notice = code.severity() == Severity::Notice;
            assert_eq!(
                (check(&conditions, &[]).is_ok(), summary(&conditions) == "ok"),
                (is_notice, is_notice)
            );
            assert_eq!(check(&conditions, &[*code]), Ok(()));
        }
    }

    #[test]
    fn forty_sites_are_one_group_with_one_advice() {
        let listed = list(&vec![condition(ConditionCode::MirrorBehind); 40]).unwrap();
        assert_eq!((listed.lines().count(), listed.matches("to do").count()), (13, 1));
        assert!(listed.contains("and 30 more"));
    }

    #[test]
    fn each_cause_has_its_own_advice() {
        let mut conditions = vec![condition(ConditionCode::NodeUnreachable); 3];
        conditions[1].advice = "repair its DNS name".into();
        let listed = list(&conditions).unwrap();
        assert_eq!((listed.matches("to do").count(), listed.matches("DNS").count()), (2, 1));
    }
}
