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
        after_help = "If the clock is wrong, do not confirm it: correct the clock of the machine. \
                      `ratoon status` shows an unconfirmed jump. Until you confirm, for at most 24 \
                      hours of uptime, the jump causes no expiry and no garbage collection."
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
