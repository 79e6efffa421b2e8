//! Waits until processes have finished their background work.

use std::time::{Duration, Instant};

use ratoon_harness::measure::cpu_seconds;

use super::Failed;

/// Processes are idle if each uses less of a core than this, on average.
const IDLE_CORES_MAX: f64 = 0.05;

/// Returns once the processes were idle for a whole `window`, with the time before that window.
pub async fn wait_until_idle(pids: &[u32], window: Duration) -> Result<Duration, Failed> {
    let used_seconds = || pids.iter().copied().map(cpu_seconds).sum::<Result<f64, _>>();
    let idle_seconds_max = IDLE_CORES_MAX * pids.len() as f64 * window.as_secs_f64();
    let began = Instant::now();
    loop {
        let elapsed = began.elapsed();
        let before = used_seconds()?;
        tokio::time::sleep(window).await;
        if used_seconds()? - before < idle_seconds_max {
            return Ok(elapsed);
        }
    }
}
