//! `cluster recover`: turns a surviving node into a single-node cluster after quorum loss.

use ratoon_cli::context::Context;
use ratoon_cli::describe;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::RecoverArguments;
use ratoon_model::types::{Code, Failure, LostTime};
use serde_json::{Value, json};

use super::init::{next_steps, quoted};
use super::losses::{files_json, files_text};
use super::lost_time::{lost_time_json, lost_time_text};
use super::settings;
use crate::config::Config;
use crate::service::{self, Findings, InitOptions, LaterBackup, Recovery, Succession};

pub async fn run(context: &Context, arguments: RecoverArguments) -> Result<(), CliError> {
    let RecoverArguments { take_over, force, undo, node } = arguments;
    let config = settings::of(&node)?;
    let dry_run = context.global.dry_run;
    if undo {
        return run_undo(context, &config, force);
    }
    if ratoon_storage::is_undo_due(&config.data) {
        let message = "the undo of an earlier recovery was interrupted";
        return Err(Failure::new(Code::NotReady, message).hint("complete it with --undo").into());
    }

    let options = InitOptions {
        profile: context.global.profile.clone(),
        config_directory: context.config_directory()?,
    };
    let succession = if take_over {
        Succession::TakeOver { is_forced: force }
    } else {
        Succession::NewCluster { keeps_stores: false }
    };

    if ratoon_storage::is_swap_due(&config.data) {
        if dry_run {
            let text = "a recovery was interrupted after it had built the new node; run it again";
            return context.output.result(json!({"dry_run": true, "is_interrupted": true}), text);
        }
        context.output.note("completing a recovery that was interrupted");
        return complete(context, (&config, &options), succession, Value::Null, None);
    }

    let recovery = Recovery::inspect(&config).await?;
    let document = findings_json(&recovery.findings);
    let text = findings_text(&recovery.findings);
    if dry_run {
        let lost_time = recovery.lost_time().await?;
        let document =
            json!({"dry_run": true, "survivor": document, "lost_time": lost_time_json(&lost_time)});
        return context.output.result(document, &(text + &lost_time_text(&lost_time)));
    }

    context.output.note(&format!("{text}\n"));
    if recovery.findings.state_corruption.is_some() && !force {
        let failure = Failure::new(Code::Corrupt, "the state of this node is corrupt");
        return Err(failure.hint("use another survivor or a backup, or pass --force").into());
    }
    if recovery.findings.is_replaced && take_over && !force {
        let message = "another cluster has taken over already, and this would stop it";
        let hint = "recover a node of that cluster, or pass --force if all of them are lost";
        return Err(Failure::new(Code::MembershipRefused, message).hint(hint).into());
    }

    let built = recovery.build(&config, &options, succession).await;
    let lost_time = built.map_err(|failure| match failure.code {
        Code::AlreadyExists if !take_over => failure.hint(
            "to replace the old cluster, pass --take-over; for a drill, name a new --profile",
        ),
        _ => failure,
    })?;
    complete(context, (&config, &options), succession, document, Some(lost_time))
}

fn run_undo(context: &Context, config: &Config, force: bool) -> Result<(), CliError> {
    let undone = service::undo_recovery(config, force)?.display().to_string();
    let data = config.data.display().to_string();
    let text = format!(
        "the old node is back in {data}\n  recovered node  {undone}\n\nif the recovery has created a \
         profile, delete it: it trusts only the recovered node"
    );
    context.output.result(json!({"data": data, "undone_data": undone}), &text)
}

/// Puts the recovered node in place, and prints the report. `lost_time` is `None` if an earlier
/// command has built the node.
fn complete(
    context: &Context,
    (config, options): (&Config, &InitOptions),
    succession: Succession,
    survivor: Value,
    lost_time: Option<LostTime>,
) -> Result<(), CliError> {
    let old = service::complete_recovery(config)?;
    let made = service::adopt_profile(config, options)?;
    let administrators = service::administrators(config)?;
    let lost_time = match (lost_time, succession) {
        (None, Succession::TakeOver { .. }) => service::lost_time(config)?,
        (known, _) => known.unwrap_or_default(),
    };

    let data = config.data.display().to_string();
    let old = old.display().to_string();
    let next = format!("ratoon start --data {}", quoted(&data));
    let cluster = made.cluster;
    let node = made.node;
    let path = made.profile_path.display().to_string();

    let text = format!(
        "recovered cluster {cluster}, with node {node} as its only voter\n  data      {data}\n  \
         old node  {old}\n  profile   {} ({path})\n\nstart the node:\n\n  {next}{}",
        options.profile,
        next_steps(succession, &administrators) + &lost_time_text(&lost_time),
    );

    let document = json!({
        "survivor": survivor,
        "lost_time": lost_time_json(&lost_time),
        "cluster_id": cluster.to_string(),
        "node": node.0,
        "data": data,
        "old_data": old,
        "administrators": administrators,
        "profile_path": path,
        "next_command": next,
    });
    context.output.result(document, &text)
}

fn findings_json(found: &Findings) -> Value {
    let backup_json = |LaterBackup { url, index, unix_time, epoch }: &LaterBackup| json!({"url": url, "index": index, "unix_ms": unix_time.as_millis(), "epoch": epoch});
    json!({
        "cluster_id": found.cluster.to_string(),
        "node": found.node.map(|node| node.0),
        "voters": found.voters,
        "epoch": found.epoch,
        "is_replaced": found.is_replaced,
        "term": found.term.0,
        "index": found.index,
        "unix_ms": found.unix_time.as_millis(),
        "commit_index": found.committed,
        "log_corruption": found.log_corruption,
        "state_corruption": found.state_corruption,
        "unchecked_stores": found.unchecked_stores,
        "later_backups": found.later_backups.iter().map(backup_json).collect::<Vec<_>>(),
        "incomplete_files": files_json(&found.incomplete_files),
    })
}

fn findings_text(found: &Findings) -> String {
    let Findings { cluster, node, term, index, committed, .. } = *found;
    let voters: Vec<String> = found.voters.iter().map(u64::to_string).collect();
    let node = node.map_or("a node without its identity".to_owned(), |id| format!("node {id}"));
    let mut lines = vec![
        format!("{node} of cluster {cluster}, whose voters were {}", voters.join(", ")),
        format!(
            "  has       all writes up to {}, in term {term}",
            describe::revision(index, found.unix_time.as_millis())
        ),
        "  may lack  all that was acknowledged after that".to_owned(),
    ];

    if found.epoch > 0 {
        lines.push(format!("  epoch     {}", found.epoch));
    }
    if found.is_replaced {
        lines.push("  replaced  another cluster has taken over from that of this node".to_owned());
    }
    if committed < index {
        lines.push(format!(
            "  in doubt  all after index {committed}: it is applied, but may never have been acknowledged"
        ));
    }

    lines.extend(found.later_backups.iter().map(
        |LaterBackup { url, index, unix_time, .. }| {
            let reached = describe::revision(*index, unix_time.as_millis());
            let has = if *index > found.index { "has" } else { "may have" };
            format!("  backup    {url} {has} more: all writes up to {reached}")
        },
    ));

    if let Some(corruption) = &found.log_corruption {
        lines.push(format!(
            "  log       is readable up to index {index}; any later entry is lost: {corruption}"
        ));
    }
    lines.extend(
        found.state_corruption.iter().map(|corruption| format!("  state     {corruption}")),
    );
    lines.extend(found.unchecked_stores.iter().map(|why| format!("  unchecked {why}")));
    lines.push(format!("  files     {}", files_finding(found)));

    lines.join("\n")
}

fn files_finding(found: &Findings) -> String {
    if !found.incomplete_files.is_empty() {
        files_text(&found.incomplete_files)
    } else if found.unchecked_stores.is_empty() {
        "no pack is missing; the node verifies their content after its start".to_owned()
    } else {
        "no pack is missing in the places that have answered".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use ratoon_model::types::{ClusterId, NodeId};
    use ratoon_model::types::{Term, UnixTime};

    use super::*;

    #[test]
    fn the_report_names_entries_in_doubt_only_if_there_are_some() {
        let text = |committed| {
            findings_text(&Findings {
                cluster: ClusterId([1; 16]),
                node: Some(NodeId(2)),
                voters: vec![1, 2, 3],
                epoch: 0,
                is_replaced: false,
                term: Term(4),
                index: 90,
                unix_time: UnixTime::ZERO,
                committed,
                log_corruption: None,
                state_corruption: None,
                unchecked_stores: Vec::new(),
                incomplete_files: Vec::new(),
                later_backups: Vec::new(),
            })
        };
        assert!(text(87).contains("in doubt  all after index 87"));
        assert!(!text(90).contains("in doubt"));
    }
}
