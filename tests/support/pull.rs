//! The status of snapshot transfers, as their receivers report it.

use serde_json::Value;

use super::Cluster;

/// A transfer of a snapshot to one node.
#[derive(Clone, Debug)]
pub struct Pull(Value);

impl Pull {
    /// A number in the JSON output.
    pub fn number(&self, name: &str) -> u64 {
        self.0[name].as_u64().unwrap_or_else(|| panic!("{name} is missing in {}", self.0))
    }

    /// A string in the JSON output.
    pub fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_else(|| panic!("{name} is missing in {}", self.0))
    }

    /// Whether the transfer is running and has received at least `bytes_min` bytes.
    pub fn is_pulling(&self, bytes_min: u64) -> bool {
        self.text("state") == "Pulling" && self.number("done_bytes") >= bytes_min
    }

    /// Whether the node has installed the snapshot.
    pub fn is_installed(&self) -> bool {
        self.text("state") == "Installed"
    }
}

impl Cluster {
    /// The newest transfer to a node, as the node itself reports it. None if there is none or the
    /// node does not respond.
    pub fn pull_of(&self, number: usize) -> Option<Pull> {
        let endpoint = self.node(number).addresses.api.to_string();
        let output = self.try_ok(&["cluster", "transfer", "list", "--endpoint", &endpoint])?;
        let pulls = output["transfers"].as_array()?.iter();
        let pulls = pulls.filter(|transfer| transfer["receiver"] == self.node(number).id);
        pulls.max_by_key(|transfer| transfer["started_unix_ms"].as_u64()).cloned().map(Pull)
    }

    /// Waits until `probe` returns true for the newest transfer to a node. `what` is the expected state.
    pub fn wait_for_pull(
        &mut self,
        number: usize,
        what: &str,
        mut probe: impl FnMut(&Pull) -> bool,
    ) -> Pull {
        let what = format!("the pull of node {number} to be {what}");
        self.wait_for(&what, |cluster| cluster.pull_of(number).filter(|pull| probe(pull)))
    }

    /// Waits until a running transfer has received at least `bytes_min` bytes.
    pub fn wait_until_pulling(&mut self, number: usize, bytes_min: u64) -> Pull {
        let what = format!("at {bytes_min} bytes");
        self.wait_for_pull(number, &what, |pull| {
            assert!(!pull.is_installed(), "the pull ended too early: {pull:?}");
            pull.is_pulling(bytes_min)
        })
    }

    /// Waits until a node has installed its snapshot.
    pub fn wait_until_installed(&mut self, number: usize) -> Pull {
        self.wait_for_pull(number, "installed", Pull::is_installed)
    }
}
