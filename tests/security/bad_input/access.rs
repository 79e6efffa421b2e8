//! Tries every method of the API with every grant, over gRPC and Connect. The methods, their rules
//! and their requests all come from the schema.

use prost::Message;
use ratoon_api::rpc::{Access, Effect, Json, METHODS, Method};
use ratoon_api::testing::example;
use ratoon_client::status::failure_in_status;
use ratoon_client::{Client, Profile, ScanOptions};
use ratoon_model::types::{Code, CollectionName as Collection, Name};

use super::callers::{Api, runtime};
use crate::support::Cluster;

/// The grants of each client.
const CLIENTS: [(&str, &[&str]); 6] = [
    ("nothing", &[]),
    ("read", &["a=read"]),
    ("write", &["a=write"]),
    ("own", &["a=own"]),
    ("operate", &["operate"]),
    ("admin", &["admin"]),
];

/// The examples of these methods name another client.
const FOR_ANOTHER_CLIENT: [&str; 3] =
    ["CreateAccessToken", "RevokeAccessToken", "ListAccessTokens"];

/// The examples of these methods give access that would outlast an access token.
const ONLY_WITH_A_KEY: [&str; 3] = ["CreateToken", "CreateS3Key", "SetRemote"];

fn may(client: &str, method: &Method, namespace: &str) -> bool {
    let permissions = ["read", "write", "own"].iter().position(|right| *right == client);
    match method.access {
        _ if client == "admin" => true,
        _ if FOR_ANOTHER_CLIENT.contains(&method.name) => false,
        Access::Anyone | Access::RegisteredKey | Access::Client => true,
        Access::Reader if method.name == "MeasureUsage" && client == "operate" => true,
        Access::Reader => namespace == "a" && permissions.is_some(),
        // A writer may start only the mirror that an owner has created for it.
        Access::Writer if method.name == "StartReplication" => {
            namespace == "a" && permissions == Some(2)
        }
        Access::Writer => namespace == "a" && permissions >= Some(1),
        Access::Owner => namespace == "a" && permissions == Some(2),
        Access::Operator => client == "operate",
        Access::Administrator | Access::Unspecified => false,
    }
}

/// Calls a method with Connect and JSON. Returns the whole body, or the first frame of a stream.
async fn connect(cluster: &Cluster, token: &str, method: &Method, namespace: &str) -> String {
    let request = Json::canonical(example(&method.descriptor().input(), namespace));
    let mut body = serde_json::to_vec(&request).expect("it is valid");
    let mut content_type = "application/json";
    if method.streams_responses {
        body = [&[0][..], &(body.len() as u32).to_be_bytes(), &body].concat();
        content_type = "application/connect+json";
    }

    let url = format!("http://{}{}", cluster.node(1).addresses.http, method.path);
    let client = reqwest::Client::builder().no_proxy().build().expect("it needs no TLS");
    let request = client.post(url).bearer_auth(token).header("content-type", content_type);
    let mut response = request.body(body).send().await.expect("the node responds");
    let first = response.chunk().await.expect("the body is complete").unwrap_or_default();
    String::from_utf8_lossy(&first).into_owned()
}

fn is_denied(body: &str) -> bool {
    body.contains(r#""debug":{"code":"permission_denied""#)
}

fn create_client(cluster: &Cluster, name: &str, grants: &[&str]) -> Profile {
    let path = cluster.launcher.directory.join(format!("{name}.toml"));
    let path = path.to_str().expect("the path is text");
    let mut arguments = vec!["client", "create", name, "--output", path];
    arguments.extend(grants.iter().flat_map(|grant| ["--grant", grant]));
    cluster.ok(&arguments);
    let text = std::fs::read_to_string(path).expect("the profile is written");
    toml::from_str(&text).expect("the profile is valid")
}

#[test]
fn every_method_needs_exactly_the_grants_of_its_rule() {
    let cluster = Cluster::of_one(&[]);
    for namespace in ["a", "b"] {
        cluster.ok(&["namespace", "create", namespace]);
        cluster.ok(&["collection", "create", &format!("{namespace}/records")]);
    }
    let clients = CLIENTS.map(|(name, grants)| match name {
        "admin" => (name, super::callers::admin(&cluster)),
        _ => {
            let profile = create_client(&cluster, name, grants);
            (name, (profile.certificate_pem, profile.key_pem))
        }
    });
    let tokens =
        CLIENTS.map(|(name, _)| cluster.ok(&["client", "token", "create", name])["token"].clone());

    let mut wrong = Vec::new();
    runtime().block_on(async {
        let admin = cluster.client(1);
        let name = |text| Name::parse("name", text).expect("it is a name");
        for ((client, key_pair), token) in clients.iter().zip(&tokens) {
            let api = Api::with(&cluster, 1, Some(key_pair.clone()));
            let token = token.as_str().expect("it is text");
            for (method, namespace) in METHODS.iter().flat_map(|it| [(it, "a"), (it, "b")]) {
                // What an earlier client has created would be its own.
                if method.name == "SetWatch" {
                    let _absent = admin.drop_watch(&name(namespace), &name("none")).await;
                }
                let is_permitted = may(client, method, namespace);
                let request = example(&method.descriptor().input(), namespace).encode_to_vec();
                let answer = api.begin(method.path, request).await;
                let code = answer.err().and_then(|it| failure_in_status(&it)).map(|it| it.code);
                if (code == Some(Code::PermissionDenied)) == is_permitted {
                    wrong.push(format!("{client} {} in {namespace}: {code:?}", method.name));
                }

                if !method.streams_requests {
                    let body = connect(&cluster, token, method, namespace).await;
                    let is_permitted = is_permitted && !ONLY_WITH_A_KEY.contains(&method.name);
                    let is_unserved =
                        body.contains("unimplemented") || body.contains("the body is not");
                    if is_unserved || is_denied(&body) == is_permitted {
                        wrong.push(format!("{client} {} in {namespace}: {body}", method.name));
                    }
                }
            }
        }
    });
    assert!(wrong.is_empty(), "{} cells are wrong:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_token_that_is_restricted_to_reading_can_call_no_method_that_changes_anything() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/records"]);
    let created = cluster
        .ok(&["client", "token", "create", "admin", "--grant", "operate", "--grant", "*=read"]);
    let token = created["token"].as_str().expect("it is text");

    runtime().block_on(async {
        for method in METHODS.iter().filter(|it| it.effect != Effect::Read && !it.streams_requests)
        {
            let body = connect(&cluster, token, method, "default").await;
            assert!(is_denied(&body), "{}: {body}", method.name);
        }
    });
}

#[test]
fn lists_show_only_what_a_client_may_read() {
    let cluster = Cluster::of_one(&[]);
    for namespace in ["a", "b"] {
        cluster.ok(&["namespace", "create", namespace]);
    }
    cluster.ok(&["collection", "create", "b/secret"]);
    cluster.ok(&["clone", "b/secret", "a/copy"]);
    cluster.ok(&["collection", "create", "b/gone-secret"]);
    cluster.ok(&["collection", "drop", "b/gone-secret"]);
    cluster.ok(&["mirror", "fence", "b/secret"]);
    let path = cluster.launcher.directory.join("reader.toml");
    create_client(&cluster, "reader", &["a=read"]);
    let profiles = cluster.launcher.directory.join("profiles/profiles");
    std::fs::copy(&path, profiles.join("reader.toml")).expect("the profile is copied");
    for command in [
        &["namespace", "list"][..],
        &["collection", "list"],
        &["collection", "describe", "a/copy"],
        &["du"],
        &["mirror", "list"],
        &["client", "list"],
    ] {
        let arguments = [command, &["--profile", "reader"]].concat();
        let shown = cluster.ok(&arguments).to_string();
        assert!(!shown.contains("secret") && !shown.contains("\"b\""), "{command:?}: {shown}");
        assert!(!shown.contains("admin"), "{command:?}: {shown}");
    }
    let listed = cluster.ok(&["collection", "list", "--profile", "reader"]).to_string();
    assert!(listed.contains("copy"), "{listed}");
    // The response is the same whether the namespace exists or not.
    let denied = |name: &str| {
        let outcome = cluster.run(&["get", &format!("{name}/secret"), "k", "--profile", "reader"]);
        assert_eq!(outcome.code, Some(3), "{outcome:?}");
        outcome.stderr.replace(&format!("{name}="), "NS=")
    };
    assert_eq!(denied("b"), denied("none"));
}

#[test]
fn nothing_that_a_client_writes_is_applied_after_it_was_disabled() {
    let cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/t"]);
    let mut profile = create_client(&cluster, "app", &["default=write"]);
    // Also through a node that only forwards the writes.
    profile.endpoints =
        (1..=3).map(|number| cluster.node(number).addresses.api.to_string()).collect();
    let records = Collection::parse("default", "t").expect("the constant is a name");
    let (disabled_at, versions) = runtime().block_on(async {
        let writers = (0..24).map(|writer: usize| {
            let mut profile = profile.clone();
            let records = records.clone();
            profile.endpoints.rotate_left(writer % 3);
            tokio::spawn(async move {
                let client = Client::connect(&profile).expect("the profile is valid");
                for number in 0.. {
                    let key = format!("{writer}-{number}");
                    if let Err(failure) = client.put(&records, key, "v").await {
                        return (number, failure);
                    }
                }
                unreachable!("the client is disabled at some time")
            })
        });
        let writers: Vec<_> = writers.collect();
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let disabled = tokio::task::block_in_place(|| {
            cluster.ok(&["client", "set", "app", "--disabled", "true"])
        });
        for writer in writers {
            let (written, failure) = writer.await.expect("the writer does not panic");
            assert!(written > 0, "{failure}");
            let is_expected = matches!(failure.code, Code::Unauthenticated | Code::OutcomeUnknown);
            assert!(is_expected, "{failure}");
        }
        let admin = cluster.client(1);
        let mut pages = admin.scan_pages(&records, ScanOptions::default());
        let mut versions = Vec::new();
        while let Some(page) = pages.next(u64::MAX).await.expect("the records can be read") {
            versions.extend(page.records.iter().map(|record| record.version));
        }
        (disabled["index"].as_u64().expect("an index"), versions)
    });
    assert!(versions.len() > 24, "only {} writes", versions.len());
    let late = versions.iter().filter(|version| **version > disabled_at).count();
    assert_eq!(late, 0, "writes after index {disabled_at}");
}
