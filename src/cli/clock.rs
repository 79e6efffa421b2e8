//! `cluster clock confirm`.

use clap::Subcommand;

use super::context::Context;
use super::failure::CliError;
use super::text;
use ratoon_api::v1;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Confirm that the clock is correct after a large forward jump.
    #[command(
        after_help = "`ratoon status` reports a jump until you confirm it, for at most 24 hours of \
                      uptime. Confirmed or not, a jump hides the records whose TTL it ends, and \
                      deletes nothing."
    )]
    Confirm,
}

pub async fn run(context: &Context, verb: &Verb) -> Result<(), CliError> {
    let Verb::Confirm = verb;
    let confirmed = context.default_client()?.call(v1::ConfirmClockRequest {}).await?;
    let text = match confirmed.confirmed_ms {
        0 => "the clock has no unconfirmed step".to_owned(),
        ms => format!("confirmed: the clock went ahead by {}", text::duration(ms)),
    };
    context.output.response(&confirmed, &text)
}
