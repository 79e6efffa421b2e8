//! The order of the writes whose messages have no session.

use super::*;

/// How long a stalled request gets to reach the proxy, and later the log.
const STALL: Duration = Duration::from_millis(300);

type Call<'a> = Box<dyn Fn() -> LocalBoxFuture<'a, Result<(), Failure>> + 'a>;

macro_rules! calls {
    ($client:ident: $($method:ident $arguments:tt;)*) => {
        [$((stringify!($method), Box::new(|| {
            async { $client.$method $arguments.await.map(drop) }.boxed_local()
        }) as Call)),*]
    };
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

    let app = name("app");
    let key = rcgen::KeyPair::generate().unwrap();
    let request = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
    let access_token = direct.create_access_token(&name("admin"), 600_000).await.unwrap().id;
    let enable =
        v1::UpdateClientRequest { name: "app".into(), disabled: Some(false), ..Default::default() };
    let backup = v1::SetBackupRequest {
        url: format!("file://{}", cluster.directory().join("backup").display()),
        key: vec![7; 32].into(),
        ..Default::default()
    };
    let calls = calls! { client:
        create_client(&app, &Grants::default(), request.der());
        update_client(enable.clone());
        create_access_token(&app, 600_000);
        revoke_access_token(&name("admin"), access_token.parse().unwrap());
        create_s3_key(&app);
        drop_client(&app);
        create_token(0, false, "");
        set_backup(backup.clone());
        configure_node(v1::ConfigureNodeRequest { id: 1, promote: false, priority: Some(1) });
        confirm_clock();
        rotate_authority(0);
    };
    let quota = v1::ConfigureNamespaceRequest {
        namespace: "other".into(),
        quota_bytes: Some(1),
        ..Default::default()
    };
    let mut late = Vec::new();
    for (method, call) in calls {
        // The connection and a session are open, so the write itself is what stalls.
        client.configure_namespace(quota.clone()).await.unwrap();
        proxy.deliver_up_to(proxy.client_bytes());
        let mut stalled = call();
        assert!(timeout(STALL, &mut stalled).await.is_err(), "{method}");
        let request_end = proxy.client_bytes();
        drop(stalled);

        // The later write has no session in its message either.
        direct.confirm_clock().await.unwrap();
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
