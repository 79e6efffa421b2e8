//! The standard gRPC health service. It reports whether the node is ready, also to anonymous
//! clients.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::methods::METHODS;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use ratoon_node::Health;

const INTERVAL: Duration = Duration::from_millis(250);

/// Reports the result of `probe` until `shutdown`, then `NOT_SERVING`.
pub(crate) async fn start(
    probe: impl Fn() -> Health + Send + 'static,
    shutdown: CancellationToken,
) -> HealthReporter {
    let reporter = HealthReporter::new();
    set_all(&reporter, probe().not_ready.is_none()).await;
    tokio::spawn(report(reporter.clone(), probe, shutdown));
    reporter
}

async fn report(reporter: HealthReporter, probe: impl Fn() -> Health, shutdown: CancellationToken) {
    let mut reported = None;
    loop {
        let serving = !shutdown.is_cancelled() && probe().not_ready.is_none();
        if reported != Some(serving) {
            set_all(&reporter, serving).await;
            reported = Some(serving);
        }
        if shutdown.is_cancelled() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = shutdown.cancelled() => {}
        }
    }
}

async fn set_all(reporter: &HealthReporter, serving: bool) {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    // The empty name stands for the whole server.
    let services = METHODS.values().map(|method| method.service).chain([""]);
    for service in BTreeSet::from_iter(services) {
        reporter.set_service_status(service, status).await;
    }
}
