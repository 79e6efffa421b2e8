//! The standard gRPC health service. It reports whether the node is ready, also to anonymous
//! clients.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::grpc::changes_server::ChangesServer;
use crate::grpc::clients_server::ClientsServer;
use crate::grpc::cluster_server::ClusterServer;
use crate::grpc::collections_server::CollectionsServer;
use crate::grpc::enrollment_server::EnrollmentServer;
use crate::grpc::links_server::LinksServer;
use crate::grpc::records_server::RecordsServer;
use crate::grpc::snapshots_server::SnapshotsServer;
use ratoon_node::Health;

const INTERVAL: Duration = Duration::from_millis(250);

/// The whole server (""), and each service by name.
const SERVICES: [&str; 9] = [
    "",
    <ChangesServer<()> as NamedService>::NAME,
    <LinksServer<()> as NamedService>::NAME,
    <ClientsServer<()> as NamedService>::NAME,
    <CollectionsServer<()> as NamedService>::NAME,
    <RecordsServer<()> as NamedService>::NAME,
    <ClusterServer<()> as NamedService>::NAME,
    <EnrollmentServer<()> as NamedService>::NAME,
    <SnapshotsServer<()> as NamedService>::NAME,
];

/// Reports the result of `probe` until `shutdown`, then `NOT_SERVING`.
pub(super) async fn report(
    reporter: HealthReporter,
    probe: impl Fn() -> Health,
    shutdown: CancellationToken,
) {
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

pub(super) async fn set_all(reporter: &HealthReporter, serving: bool) {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in SERVICES {
        reporter.set_service_status(service, status).await;
    }
}
