use ratoon_branches::compare::branch::is_changed_since;
use ratoon_testkit::*;

#[test]
fn a_change_is_known_after_it_has_left_the_history() {
    let mut replica = Replica::with_history(0);
    let version = replica.put("k", "v");
    let id = replica.id_of("c");
    replica.run_steps_after(60_000);
    let is_changed = |since| is_changed_since(&replica.view(), id, since).unwrap();
    assert_eq!([version - 1, version].map(is_changed), [true, false]);
}
