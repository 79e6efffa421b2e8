//! The order of the writes whose messages have no session.

use super::*;

/// How long a stalled request gets to reach the proxy, and later the log.
const STALL: Duration = Duration::from_millis(300);

/// A method with its encoded request.
fn call<R: Rpc>(request: R) -> (&'static rpc::Method, Vec<u8>) {
    (R::METHOD, request.encode_to_vec())
}

/// A call of each write that the client orders by a header. In this order, all succeed.
fn calls(cluster: &Cluster) -> Vec<(&'static rpc::Method, Vec<u8>)> {
    let app = || "app".to_owned();
    let key = rcgen::KeyPair::generate().unwrap();
    let request = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
    let certificate_request = request.der().to_vec().into();
    let calls = vec![
        call(v1::CreateClientRequest { name: app(), certificate_request, ..Default::default() }),
        call(v1::UpdateClientRequest { name: app(), disabled: Some(false), ..Default::default() }),
        call(v1::CreateAccessTokenRequest { client: app(), ttl_ms: 600_000, grants: Vec::new() }),
        call(v1::CreateS3KeyRequest { client: app() }),
        call(v1::CreateTokenRequest::default()),
        call(v1::SetBackupRequest {
            url: format!("file://{}", cluster.directory().join("backup").display()),
            key: vec![7; 32].into(),
            ..Default::default()
        }),
        call(v1::ConfigureNodeRequest { id: 1, promote: false, priority: Some(1) }),
        call(v1::ConfirmClockRequest {}),
        call(v1::RotateAuthorityRequest { grace_ms: 0 }),
    ];

    for method in METHODS.iter().filter(|it| it.is_unary() && it.effect != rpc::Effect::Read) {
        let needs_call = method.session_field.is_none() && !method.unordered;
        let has_call = calls.iter().any(|(called, _)| called == method);
        assert!(has_call || !needs_call, "add a call of {}", method.name);
    }
    calls
}

/// Each of these writes adds an entry to the audit.
async fn count_changes(client: &Client) -> usize {
    client.log(None, 0).await.unwrap().entries.first().map_or(0, |newest| newest.index as usize)
}

async fn stall_every_write(cluster: &Cluster) {
    let node = cluster.node(1).addresses.api.to_string();
    let proxy = TcpProxy::open(std::slice::from_ref(&node), Duration::ZERO).await.unwrap();
    let mut profile = cluster.launcher.profile().unwrap();
    profile.endpoints = proxy.endpoints.clone();
    let client = Client::connect(&profile).unwrap();
    let direct = client.pinned(&node).unwrap();

    let quota = v1::ConfigureNamespaceRequest {
        namespace: "other".into(),
        quota_bytes: Some(1),
        ..Default::default()
    };
    let mut late = Vec::new();
    for (method, request) in calls(cluster) {
        let call = || client.call_encoded(method, request.clone());
        let method = method.name;
        // The connection and a session are open, so the write itself is what stalls.
        client.call(quota.clone()).await.unwrap();
        proxy.deliver_up_to(proxy.client_bytes());
        let mut stalled = call();
        assert!(timeout(STALL, &mut stalled).await.is_err(), "{method}");
        let request_end = proxy.client_bytes();
        drop(stalled);

        // The later write has no session in its message either.
        direct.call(v1::ConfirmClockRequest {}).await.unwrap();
        let expected = count_changes(&direct).await;
        proxy.deliver_up_to(request_end);
        sleep(STALL).await;
        proxy.deliver_up_to(u64::MAX);
        if count_changes(&direct).await == expected {
            call().await.unwrap();
            assert!(count_changes(&direct).await > expected, "{method} has no visible effect");
        } else {
            late.push(method);
        }
    }
    assert!(late.is_empty(), "executed after a later write: {late:?}");
}

#[test]
fn a_cancelled_administrative_write_never_follows_a_later_one() {
    let cluster = Cluster::of_one(&[]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(stall_every_write(&cluster));
}
