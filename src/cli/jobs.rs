//! The background jobs of the nodes, as `status` shows them.

use ratoon_api::v1;

use super::text;

/// All jobs of all nodes.
pub fn table(status: &v1::StatusResponse) -> String {
    let rows = status.nodes.iter().flat_map(rows).collect();
    text::table(&["NODE", "JOB", "SUBJECT", "STATE", "FOR", "LAST FAILURE"], &[0], rows)
}

fn rows(node: &v1::NodeStatus) -> Vec<Vec<String>> {
    if !node.reachable {
        return vec![vec![node.id.to_string(), "no answer".to_owned()]];
    }
    let row = |job: &v1::Job| {
        vec![
            node.id.to_string(),
            job.name.clone(),
            job.subject.clone(),
            job.state().name(),
            text::seconds(job.state_ms),
            last_failure(job).to_owned(),
        ]
    };
    node.jobs.iter().map(row).collect()
}

fn last_failure(job: &v1::Job) -> &str {
    job.failure.as_ref().map_or("", |failure| &failure.message)
}

#[cfg(test)]
mod tests {
    use ratoon_api::v1::job::State;

    use super::*;

    #[test]
    fn the_table_has_a_row_for_each_job_of_each_node() {
        let idle = v1::Job { name: "packs".into(), state_ms: 5_000, ..Default::default() };
        let failing = v1::Job {
            name: "replication".into(),
            subject: "prod".into(),
            state: State::Failing.into(),
            state_ms: 2_000,
            failures: 3,
            overdue_step_ms: Default::default(),
            failure: Some(v1::Failure { message: "refused".into(), ..Default::default() }),
        };
        let node = |id, jobs| v1::NodeStatus { id, jobs, reachable: true, ..Default::default() };
        let dead = v1::NodeStatus { id: 3, ..Default::default() };
        let nodes = vec![node(1, vec![idle.clone(), failing]), node(2, vec![idle]), dead];
        let table = table(&v1::StatusResponse { nodes, ..Default::default() });
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let rows: Vec<String> = table.lines().skip(1).map(words).collect();
        assert_eq!(
            rows,
            [
                "1 packs idle 5s",
                "1 replication prod failing 2s refused",
                "2 packs idle 5s",
                "3 no answer"
            ]
        );
    }
}
