//! The result of a command as its session stores it.

use ratoon_model::kv::Family;
use ratoon_model::types::{Code, EncodedResponse, Failure, Retry};

use super::DecodeError;
use super::clients::Outcome;
use crate::error::{RequestError, StateError};

impl From<&Result<EncodedResponse, Failure>> for Outcome {
    fn from(result: &Result<EncodedResponse, Failure>) -> Self {
        match result {
            Ok(EncodedResponse(bytes)) => Outcome::Succeeded(bytes.to_vec()),
            Err(failure) => Outcome::Failed {
                code: failure.code.as_str().to_owned(),
                retry: match failure.retry {
                    Retry::Never => 0,
                    Retry::Later => 1,
                    Retry::Unknown => 2,
                },
                message: failure.message.clone(),
                hint: failure.hint.clone(),
            },
        }
    }
}

impl Outcome {
    /// Returns the result of the first execution, which a retry also gets.
    pub fn into_result(self) -> Result<EncodedResponse, RequestError> {
        match self {
            Outcome::Succeeded(bytes) => Ok(EncodedResponse(bytes.into())),
            Outcome::Failed { code, retry, message, hint } => {
                let unreadable = |error| StateError::row(Family::Meta, error);
                let code = Code::parse(&code)
                    .ok_or_else(|| unreadable(DecodeError::unknown("failure code", code)))?;
                let retry = match retry {
                    0 => Retry::Never,
                    1 => Retry::Later,
                    2 => Retry::Unknown,
                    other => {
                        return Err(unreadable(DecodeError::unknown("retry advice", other)).into());
                    }
                };
                Err(Failure { code, message, hint, retry }.into())
            }
        }
    }
}
