//! A mirror hides expired records without its source, whatever happens to the two clocks.

use ratoon_store::catalog;
use ratoon_store::stored::FreezeReason;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;

/// Two clusters with their own clocks. `m` mirrors `c`.
struct Pair {
    source: Replica,
    mirror: Replica,
}

fn step(replica: &mut Replica, by_ms: i64) {
    replica.run(Command::step_clock(by_ms, false)).unwrap();
    replica.clock_ms = replica.state.time().monotonic.as_millis();
}

/// The keys that a client finds now, on a cluster that may be idle.
fn keys(replica: &Replica, name: &str) -> String {
    let view = replica.view_after(replica.clock_ms - replica.state.time().monotonic.as_millis());
    let page = read::scan(&*view, &collection(name), &ScanOptions::default()).unwrap();
    let keys: Vec<_> = page.records.iter().map(|record| escape(&record.key)).collect();
    for key in ["hour", "day"] {
        let got = read::get(&*view, &collection(name), key.as_bytes(), &Revision::Now).unwrap();
        assert_eq!(got.is_some(), keys.iter().any(|it| it == key), "get and scan agree");
    }
    keys.join(" ")
}

impl Pair {
    /// The source has records for an hour and a day. The clock of the mirror is this far ahead.
    fn new(ahead_ms: u64) -> Pair {
        let mut source = Replica::with_collection();
        source.run(expiring("c", "hour", HOUR_MS)).unwrap();
        source.run(expiring("c", "day", 24 * HOUR_MS)).unwrap();

        let mut mirror = Replica::new();
        mirror.clock_ms += ahead_ms;
        let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
        mirror.run(Command::set_remote(remote, false)).unwrap();
        mirror.run(start("m", "c", 0)).unwrap();
        Pair { source, mirror }
    }

    fn connected(ahead_ms: u64) -> Pair {
        let mut pair = Pair::new(ahead_ms);
        pair.follow();
        assert_eq!(keys(&pair.mirror, "m"), "day hour");
        pair
    }

    fn follow(&mut self) {
        let now = ClusterTime::from_millis(self.source.clock_ms);
        for _ in 0..6 {
            let request = self.mirror.replication("m").1.unwrap();
            for preparation in source::prepare(&self.source.view(), &request, now).unwrap() {
                self.source.run(preparation.command).unwrap();
            }
            for page in source::read_pages(&self.source.view(), FEATURES, &request, now).unwrap() {
                self.mirror.receive("m", &page.encode_to_vec()).unwrap();
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        self.source.clock_ms += ms;
        self.mirror.clock_ms += ms;
    }

    /// Checks the mirror, a new clone of it, and what a promotion would leave.
    #[track_caller]
    fn assert_shows(&self, expected: &str) {
        assert_eq!(keys(&self.mirror, "m"), expected, "the mirror");

        let mut cloned = self.mirror.fork();
        cloned.run(clone_now("m", "clone")).unwrap();
        assert_eq!(keys(&cloned, "clone"), expected, "a clone");

        let mut promoted = self.mirror.fork();
        promoted.run(change("m", ReplicationAction::ForcePromote)).unwrap();
        promoted.run_steps();
        assert_eq!(keys(&promoted, "m"), expected, "after a promotion");
    }
}

#[test]
fn a_disconnected_mirror_hides_a_record_at_its_deadline() {
    for ahead_ms in [0, YEAR_MS] {
        let mut pair = Pair::connected(ahead_ms);
        pair.mirror.run(create_tag("m", "t", Revision::Now)).unwrap();
        // The source is idle, so its last page has the time of an old entry.
        pair.pass(2_000);
        pair.follow();

        pair.pass(HOUR_MS - 2_001);
        pair.assert_shows("day hour");
        pair.pass(1);
        pair.assert_shows("day");

        pair.mirror.run(Command::OPEN_SESSION).unwrap();
        let tagged = pair.mirror.shown_at("m", Revision::Tag(name("t"))).unwrap();
        assert!(tagged.contains("hour="));
    }
}

#[test]
fn an_outage_of_either_cluster_counts_on_the_mirror() {
    let night_ms = 12 * HOUR_MS;
    for (is_source_off, is_mirror_off) in [(true, false), (false, true), (true, true)] {
        let mut pair = Pair::connected(0);
        for (replica, is_off) in
            [(&mut pair.source, is_source_off), (&mut pair.mirror, is_mirror_off)]
        {
            if is_off {
                step(replica, night_ms.cast_signed());
            } else {
                replica.clock_ms += night_ms;
                replica.run(Command::OPEN_SESSION).unwrap();
            }
        }
        pair.assert_shows("day");
        pair.follow();
        pair.assert_shows("day");
        pair.pass(night_ms);
        pair.assert_shows("");
    }
}

#[test]
fn a_first_copy_has_what_the_source_hides_and_shows_it_after_the_correction() {
    let mut pair = Pair::new(0);
    step(&mut pair.source, YEAR_MS.cast_signed());
    pair.follow();
    pair.assert_shows("");

    let mut watch = Watch::now(&pair.mirror, "default/m");
    step(&mut pair.source, -YEAR_MS.cast_signed());
    pair.follow();
    assert_eq!(keys(&pair.mirror, "m"), "day hour");
    assert_eq!(watch.poll(&pair.mirror).unwrap().matches('=').count(), 2);
}

#[test]
fn a_former_source_keeps_hiding_until_the_first_page_of_its_failback() {
    let mut pair = Pair::connected(0);
    step(&mut pair.source, 12 * HOUR_MS.cast_signed());
    pair.source.run(change("c", ReplicationAction::Fence)).unwrap();
    assert_eq!(keys(&pair.source, "c"), "day");

    let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
    pair.source.run(Command::set_remote(remote, false)).unwrap();
    pair.follow();
    pair.mirror.run(change("m", ReplicationAction::ForcePromote)).unwrap();
    pair.source.run(start("c", "m", 0)).unwrap();

    // The first answer only names the new epoch.
    let now = ClusterTime::from_millis(pair.mirror.clock_ms);
    let request = pair.source.replication("c").1.unwrap();
    let pages = source::read_pages(&pair.mirror.view(), FEATURES, &request, now).unwrap();
    pair.source.receive("c", &pages[0].encode_to_vec()).unwrap();
    let layer = catalog::layer(&pair.source.view(), pair.source.layer_of("c")).unwrap();
    assert_eq!(layer.frozen.unwrap().reason, FreezeReason::Mirror);
    assert_eq!(keys(&pair.source, "c"), "day");
}

#[test]
fn a_wrong_clock_of_the_mirror_loses_nothing() {
    let mut pair = Pair::connected(0);
    step(&mut pair.mirror, YEAR_MS.cast_signed());
    assert_eq!(keys(&pair.mirror, "m"), "");
    pair.mirror.collect(pair.mirror.layer_of("m"));
    step(&mut pair.mirror, -YEAR_MS.cast_signed());
    assert_eq!(keys(&pair.mirror, "m"), "day hour");
    pair.pass(HOUR_MS);
    assert_eq!(keys(&pair.mirror, "m"), "day");
}
