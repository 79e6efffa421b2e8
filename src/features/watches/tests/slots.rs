//! The limit on slots.

use ratoon_model::limits::SLOTS_OF_CLIENT_MAX;
use ratoon_model::types::{Code, Command, Grants, Principal, Request, SetSlot};
use ratoon_testkit::*;

/// A push whose slot is refused would wake itself with each attempt, and commit in a loop.
#[test]
fn a_client_has_a_limited_number_of_slots_and_the_pushes_of_a_node_are_not_counted() {
    let mut replica = Replica::with_collection();
    let grants = Grants::parse(&["default=read"]).unwrap();
    replica.run(Command::create_client(name("app"), [7; 32], grants)).unwrap();
    let mut set = |client: &Option<Principal>, slot: String| {
        // Stays below the client's rate limit.
        replica.clock_ms += 1_000;
        let command = Command::set_slot(SetSlot::new((&collection("c")).into(), name(&slot), 0));
        replica.request(&Request { client: client.clone(), session: None, command }).reply
    };

    let app = Some(Principal { name: name("app"), key: [7; 8] });
    for number in 0..SLOTS_OF_CLIENT_MAX {
        set(&None, format!("push-{number}")).unwrap();
        set(&app, format!("watch-{number}")).unwrap();
    }
    set(&None, "push-last".to_owned()).unwrap();
    assert_refused(set(&app, "watch-last".to_owned()), Code::LimitReached);
}
