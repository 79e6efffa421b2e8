//! A restore to an earlier point keeps the revocations of a later one.

use std::time::Duration;

use ratoon_access::enrollment::Redemption;
use ratoon_access::s3_client;
use ratoon_core::FEATURES;
use ratoon_core::features::backups::tables::BACKUPS;
use ratoon_core::features::mirrors::tables::REMOTES;
use ratoon_core::revocations::Trusted;
use ratoon_locks::tables::LOCKS;
use ratoon_model::limits::GRANTS_MAX;
use ratoon_model::proto::internal::v1::{CreateClient, S3Key};
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_store::State;
use ratoon_testkit::*;

use super::ended_grants::{drop_shop, with_shop, writers};

/// Restores `earlier` from a backup whose newest point has these further commands.
fn restored(earlier: &Replica, commands: &[Command]) -> Replica {
    let mut later = earlier.fork();
    for command in commands {
        later.run(command.clone()).unwrap();
    }
    let mut restored = earlier.fork();
    let batch = Trusted::read(&later.view()).unwrap().impose(&restored.view()).unwrap();
    restored.store.write(&batch).unwrap();
    restored.state = State::load(&restored.view(), FEATURES).unwrap();
    restored
}

fn token(number: u8) -> BearerToken {
    BearerToken { client: name("app"), secret: [number; 20] }
}

fn create_token(number: u8) -> Command {
    Command::create_access_token(&token(number), Duration::from_hours(1), Vec::new())
}

fn set_s3_key(secret: &str) -> Command {
    let key = S3Key { client: "app".into(), secret: secret.into(), ..S3Key::default() };
    FileCommand::SetS3Key(key).into()
}

fn set_grants<T: AsRef<str>>(client: &str, grants: &[T]) -> Command {
    Command::update_client(name(client), None, Some(Grants::parse(grants).unwrap()), None)
}

fn set_disabled(disabled: bool) -> Command {
    Command::update_client(name("app"), None, None, Some(disabled))
}

/// The credentials of `app` that work, its grants, and whether it still holds its lock.
fn access(replica: &Replica) -> String {
    let (view, register) = (&replica.view(), replica.state.register());
    let app = &name("app");
    let has_token = |number| register.bearer(&token(number), replica.state.time()).is_ok();
    let s3_secret = s3_client(view, register, app).unwrap().map(|(_, secret)| secret);
    let credentials = [
        ("key", register.client(app, &[0; 32]).is_ok()),
        ("new-key", register.client(app, &[1; 32]).is_ok()),
        ("token", has_token(0)),
        ("new-token", has_token(1)),
        (s3_secret.as_deref().unwrap_or_default(), s3_secret.is_some()),
        ("lock", replica.count_in(&[&LOCKS]) > 0),
    ];
    let valid = credentials.into_iter().filter_map(|(what, works)| works.then_some(what));
    let grants = register.clients.get(app).map_or("dropped".into(), |it| it.grants.to_string());
    format!("{}: {grants}", Vec::from_iter(valid).join(" "))
}

#[test]
fn a_restored_state_permits_only_what_the_later_one_permits_too() {
    let mut earlier = Replica::with_collection();
    let app = earlier.create_client("app", &["default=write", "lab=own"]);
    earlier.run(create_token(0)).unwrap();
    earlier.run(set_s3_key("s3")).unwrap();
    earlier.run_as(&app, acquire_lock(&lock_name("c", "job"))).unwrap();

    let id = token(0).id().to_string();
    let revoke = v1::RevokeAccessTokenRequest { client: "app".into(), id, session: None };
    let keyring = earlier.state.register().keyring.clone();
    let rotate = |grace_ends| Command::rotate_authority(keyring.rotated(grace_ends));
    let renew = Command::update_client(name("app"), Some([1; 32]), None, None);
    let all = "key token s3 lock: default=write lab=own";
    let cases = [
        (vec![], all),
        (vec![set_grants("app", &["admin"]), create_token(1), rotate(UnixTime::MAX)], all),
        (vec![set_grants("app", &["*=read"])], "key token s3 lock: default=read lab=read"),
        (vec![revoke.into()], "key s3 lock: default=write lab=own"),
        (vec![set_s3_key("new-s3")], "key token lock: default=write lab=own"),
        (vec![rotate(UnixTime::ZERO)], "key token lock: default=write lab=own"),
        (vec![renew], "lock: default=write lab=own"),
        (vec![set_disabled(true)], ": default=write lab=own"),
        (vec![set_disabled(true), set_disabled(false)], "key lock: default=write lab=own"),
        (vec![Command::drop_client(name("app"))], ": dropped"),
    ];
    for (commands, expected) in cases {
        assert_eq!(access(&restored(&earlier, &commands)), expected, "{commands:?}");
    }
}

#[test]
fn an_enrollment_token_stays_used_or_revoked() {
    let mut earlier = Replica::new();
    let key = vec![5; 32].into();
    let token_ttl_ms = Some(60_000);
    earlier
        .run(CreateClient { name: "app".into(), key, grants: Vec::new(), token_ttl_ms })
        .unwrap();

    let enroll = Command::update_client(name("app"), Some([1; 32]), None, None);
    let cases = [vec![], vec![enroll], vec![set_disabled(true), set_disabled(false)]];
    let works = cases.map(|commands| {
        let restored = restored(&earlier, &commands);
        let redemption = Redemption { client: name("app"), token: [5; 32], key: [6; 32] };
        redemption.check(&restored.view(), restored.state.time()).is_ok()
    });
    assert_eq!(works, [true, false, false]);
}

#[test]
fn the_drop_of_a_namespace_is_no_revocation() {
    let mut earlier = with_shop();
    let purge = Command::purge_namespace(name("shop"));
    assert_eq!(writers(&restored(&earlier, &[purge])), "tenant guest token pattern");

    let revocations = [
        set_grants("tenant", &["default=read"]),
        Command::drop_client(name("guest")),
        Command::create_client(name("guest"), [0; 32], Grants::default()),
    ];
    assert_eq!(writers(&restored(&earlier, &revocations)), "token pattern");

    // They also hold for the grants that wait for a restore.
    let dropped = drop_shop(&mut earlier);
    for (commands, expected) in
        [(&[][..], "tenant guest token pattern"), (&revocations[..], "token pattern")]
    {
        let mut restored = restored(&earlier, commands);
        restored.run(restore("shop", dropped - 1)).unwrap();
        assert_eq!(writers(&restored), expected);
    }
}

#[test]
fn the_common_part_of_two_long_lists_of_grants_fits_a_client() {
    let list = |exact: &str, pattern: &str| {
        let mut grants = Vec::from_iter((1..GRANTS_MAX).map(|it| format!("{exact}{it}=read")));
        grants.push(format!("{pattern}*=read"));
        set_grants("app", &grants)
    };
    let mut earlier = Replica::new();
    earlier.create_client("app", &[]);
    earlier.run(list("a", "b")).unwrap();
    let restored = restored(&earlier, &[list("b", "a")]);
    assert_eq!(restored.state.register().clients[&name("app")].grants.to_texts().len(), GRANTS_MAX);
}

#[test]
fn a_forgotten_destination_gets_no_backup_and_a_dropped_remote_no_call() {
    let backup = |action| Command::from(BackupCommand::Set(volumes::request(action)));
    let remote = |endpoints: &str| {
        let remote =
            v1::Remote { name: "hub".into(), endpoints: endpoints.into(), ..Default::default() };
        Command::from(v1::SetRemoteRequest { remote: Some(remote), ..Default::default() })
    };
    let mut earlier = Replica::new();
    earlier.run(backup(v1::BackupAction::Create)).unwrap();
    earlier.run(remote("hub:1")).unwrap();

    for (commands, is_kept) in
        [(vec![], true), (vec![backup(v1::BackupAction::Forget), remote("")], false)]
    {
        let restored = restored(&earlier, &commands);
        assert_eq!(restored.count_in(&[&BACKUPS]), usize::from(is_kept));
        assert_eq!(REMOTES.require(&restored.view(), &name("hub")).unwrap().is_suspended, !is_kept);
    }
}
