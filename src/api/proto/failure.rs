//! Converts failures.
//!
//! A code that only a newer release knows becomes `internal`, with the code's name in the message
//! and the same retry advice.

use super::v1;
use crate::types::{Code, Failure, Retry};

pub fn failure_to_proto(failure: &Failure) -> v1::Failure {
    v1::Failure {
        code: failure.code.as_str().to_owned(),
        message: failure.message.clone(),
        hint: failure.hint.clone(),
        retry: failure.retry.into(),
    }
}

pub fn failure_from_proto(message: v1::Failure) -> Failure {
    // The most cautious advice replaces one that this release does not know.
    let retry = Retry::try_from(message.retry).unwrap_or(Retry::Unknown);
    match Code::parse(&message.code) {
        Some(code) => Failure { code, message: message.message, hint: message.hint, retry },
        None => Failure {
            code: Code::Internal,
            message: format!("{}: {}", message.code, message.message),
            hint: message.hint,
            retry,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_round_trips() {
        for code in Code::ALL {
            let failure = Failure::new(*code, "what went wrong").hint("what to do");
            assert_eq!(failure_from_proto(failure_to_proto(&failure)), failure);
        }
    }

    #[test]
    fn an_unknown_code_keeps_its_name_and_advice() {
        let message = v1::Failure {
            code: "too_purple".into(),
            message: "the record is purple".into(),
            hint: String::new(),
            retry: v1::failure::Retry::Later as i32,
        };
        let failure = failure_from_proto(message.clone());
        assert_eq!(failure.code, Code::Internal);
        assert_eq!(failure.message, "too_purple: the record is purple");
        assert_eq!(failure.retry, Retry::Later);
        let odd = failure_from_proto(v1::Failure { retry: 99, ..message });
        assert_eq!(odd.retry, Retry::Unknown);
    }
}
