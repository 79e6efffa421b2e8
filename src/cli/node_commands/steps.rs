//! The steps that add nodes to a test cluster and inject faults. A step has the same syntax after
//! `ratoon dev`, in a scenario file, and in the requests of the console.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::parse;

/// The lowest bandwidth that a step may set. Below it, the nodes cannot even exchange heartbeats.
const BITS_PER_SECOND_MIN: u64 = 64_000;
const DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Debug, Subcommand)]
pub enum Step {
    /// Add a node. It pulls a snapshot, and then becomes a voter.
    Add {
        #[command(flatten)]
        link: LinkFlags,
    },
    /// Send SIGKILL to a node. It stays down until `heal`.
    Kill(FaultFlags),
    /// Send SIGSTOP to a node. It stays paused until `heal`.
    Pause(FaultFlags),
    /// Restart a node gracefully.
    Restart {
        #[command(flatten)]
        aim: Aim,
    },
    /// Partition a node: drop all packets between it and the others until `heal`. Clients still
    /// reach it.
    Cut {
        #[command(flatten)]
        fault: FaultFlags,
        /// Cut only the link to this node.
        #[arg(long = "link-to", value_name = "NODE")]
        from: Option<Target>,
    },
    /// Set the bandwidth, delay and packet loss of the links between a node and all others.
    Link {
        #[command(flatten)]
        aim: Aim,
        #[command(flatten)]
        link: LinkFlags,
    },
    /// Remove the faults of one node or all nodes, and the limits on their links.
    Heal {
        /// An id, or `leader` [default: all nodes].
        node: Option<Target>,
    },
    /// Wait for some time, or until the transfers to all connected nodes have finished.
    Wait {
        #[arg(value_parser = parse::duration)]
        duration: Option<Duration>,
    },
}

/// Which node a step hits, and when.
#[derive(Clone, Copy, PartialEq, Debug, Args)]
pub struct Aim {
    /// An id, `leader`, `all`, or `source` for the node that has sent most of a transfer.
    pub node: Target,
    /// First wait until a transfer has this progress: the transfer to this node, or else any
    /// transfer.
    #[arg(long = "at-progress", value_name = "PERCENT", value_parser = progress)]
    pub at: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Debug, Args)]
pub struct FaultFlags {
    #[command(flatten)]
    pub aim: Aim,
    /// Heal the fault after this time, and return only then.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse::duration)]
    pub lasts: Option<Duration>,
}

/// The limits of a link. Each applies to each direction of each link.
#[derive(Clone, Copy, PartialEq, Debug, Default, Args)]
pub struct LinkFlags {
    /// Bandwidth, like 10Mbit or 500kbit.
    #[arg(long = "bandwidth", value_name = "RATE", value_parser = bit_rate)]
    pub bits_per_second: Option<u64>,
    /// One-way delay, like 25ms.
    #[arg(long, value_name = "DURATION", value_parser = delay)]
    pub delay: Option<Duration>,
    /// Packet loss, like 2%.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    pub loss: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    Id(u64),
    Leader,
    Source,
    All,
}

impl Step {
    pub fn aim(&self) -> Option<Aim> {
        match self {
            Step::Kill(fault) | Step::Pause(fault) | Step::Cut { fault, .. } => Some(fault.aim),
            Step::Restart { aim } | Step::Link { aim, .. } => Some(*aim),
            Step::Add { .. } | Step::Heal { .. } | Step::Wait { .. } => None,
        }
    }

    /// The fixed time for which the step waits, if it has one.
    pub fn duration(&self) -> Option<Duration> {
        match self {
            Step::Kill(fault) | Step::Pause(fault) | Step::Cut { fault, .. } => fault.lasts,
            Step::Wait { duration } => *duration,
            _ => None,
        }
    }

    /// All nodes that the step names.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let other = match self {
            Step::Cut { from: other, .. } | Step::Heal { node: other } => *other,
            _ => None,
        };
        self.aim().map(|aim| aim.node).into_iter().chain(other)
    }
}

#[derive(Parser)]
#[command(
    name = "step",
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true
)]
struct Words {
    #[command(subcommand)]
    step: Step,
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Step, String> {
        use clap::error::ErrorKind::{DisplayHelpOnMissingArgumentOrSubcommand, InvalidSubcommand};
        Words::try_parse_from(text.split_whitespace()).map(|words| words.step).map_err(|error| {
            match error.kind() {
                InvalidSubcommand | DisplayHelpOnMissingArgumentOrSubcommand => {
                    "a step begins with add, kill, pause, restart, cut, link, heal or wait"
                        .to_owned()
                }
                _ => crate::usage_report(&error).message,
            }
        })
    }
}

/// The syntax that `from_str` parses.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Add { link } => write!(f, "add{link}"),
            Step::Kill(fault) => write!(f, "kill {fault}"),
            Step::Pause(fault) => write!(f, "pause {fault}"),
            Step::Restart { aim } => write!(f, "restart {aim}"),
            Step::Cut { fault, from: None } => write!(f, "cut {fault}"),
            Step::Cut { fault, from: Some(from) } => write!(f, "cut {fault} --link-to {from}"),
            Step::Link { aim, link } => write!(f, "link {aim}{link}"),
            Step::Heal { node: None } => write!(f, "heal"),
            Step::Heal { node: Some(node) } => write!(f, "heal {node}"),
            Step::Wait { duration: None } => write!(f, "wait"),
            Step::Wait { duration: Some(duration) } => write!(f, "wait {}", word(*duration)),
        }
    }
}

impl fmt::Display for Aim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.node)?;
        self.at.map_or(Ok(()), |percent| write!(f, " --at-progress {percent}%"))
    }
}

impl fmt::Display for FaultFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.aim)?;
        self.lasts.map_or(Ok(()), |lasts| write!(f, " --for {}", word(lasts)))
    }
}

/// Formats the flags, each with a leading space.
impl fmt::Display for LinkFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(rate) = self.bits_per_second {
            write!(f, " --bandwidth {}Mbit", rate as f64 / 1e6)?;
        }
        if let Some(delay) = self.delay {
            write!(f, " --delay {}", word(delay))?;
        }
        self.loss.map_or(Ok(()), |percent| write!(f, " --loss {percent}%"))
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        match (text, text.parse()) {
            ("leader", _) => Ok(Target::Leader),
            ("source", _) => Ok(Target::Source),
            ("all", _) => Ok(Target::All),
            (_, Ok(id @ 1..)) => Ok(Target::Id(id)),
            _ => Err("write the id of a node, `leader`, `source` or `all`".to_owned()),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Id(id) => write!(f, "{id}"),
            Target::Leader => f.write_str("leader"),
            Target::Source => f.write_str("source"),
            Target::All => f.write_str("all"),
        }
    }
}

fn word(duration: Duration) -> String {
    humantime::format_duration(duration).to_string().replace(' ', "")
}

fn percent(text: &str) -> Result<f64, String> {
    match text.strip_suffix('%').map(str::parse) {
        Some(Ok(percent @ 0.0..=100.0)) => Ok(percent),
        _ => Err("write a percentage from 0% to 100%, with its sign".to_owned()),
    }
}

fn progress(text: &str) -> Result<f64, String> {
    match percent(text)? {
        100.0 => Err("at 100% the transfer is over; use the step `wait`".to_owned()),
        percent => Ok(percent),
    }
}

fn delay(text: &str) -> Result<Duration, String> {
    match parse::duration_or_none(text)? {
        delay if delay > DELAY_MAX => Err(format!("the longest delay is {}", word(DELAY_MAX))),
        delay => Ok(delay),
    }
}

/// Parses a bandwidth, with the units of `tc`.
fn bit_rate(text: &str) -> Result<u64, String> {
    let text = text.to_lowercase();
    let number = text.strip_suffix("/s").unwrap_or(&text);
    let rate = [("kbit", 1e3), ("mbit", 1e6), ("gbit", 1e9)]
        .into_iter()
        .find_map(|(unit, factor)| Some(number.strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    match rate {
        Some(rate) if (BITS_PER_SECOND_MIN as f64..=1e12).contains(&rate) => {
            Ok(rate.round() as u64)
        }
        _ => Err("write a rate from 64kbit to 1000Gbit, for example 10Mbit".to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_shown_as_it_was_written() {
        for text in [
            "add",
            "add --bandwidth 0.5Mbit --delay 25ms --loss 2.5%",
            "kill leader --at-progress 70%",
            "pause 2 --for 1m3s500ms",
            "restart source --at-progress 0%",
            "cut 4 --at-progress 50% --for 3s --link-to leader",
            "link 3 --loss 100%",
            "heal",
            "heal 2",
            "wait",
            "wait 5s",
        ] {
            assert_eq!(text.parse::<Step>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_wrong_step_is_refused_in_one_line() {
        for text in [
            "",
            "explode 1",
            "kill",
            "kill 0",
            "kill 1 --at-progress 50",
            "kill 1 --at-progress 100%",
            "kill 1 --help",
            "link 1 --bandwidth 10MB",
            "link 1 --bandwidth infMbit",
            "link 1 --loss NaN%",
            "link 1 --delay 1h",
        ] {
            let problem = text.parse::<Step>().unwrap_err();
            assert!(!problem.is_empty() && !problem.contains('\n'), "{text}: {problem}");
        }
    }
}
