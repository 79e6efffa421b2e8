use std::time::Duration;

use futures::channel::oneshot;
use ratoon_jobs::host::task::Priority;
use ratoon_model::types::Instant;
use ratoon_testkit::memory::Machine;

#[test]
fn work_runs_without_being_awaited_and_ends_when_its_task_is_dropped() {
    let machine = Machine::default();
    let host = machine.found(1).host();
    let sleeper = |ms| {
        let own = host.clone();
        let (woken, has_woken) = oneshot::channel();
        let work = async move {
            own.sleep(ms).await;
            Ok(woken.send(own.instant()))
        };
        (host.spawn(Priority::Normal, work), has_woken)
    };
    let (_kept, mut short) = sleeper(Duration::from_millis(10));
    let (dropped, mut long) = sleeper(Duration::from_millis(30));
    machine.pass(20);
    drop(dropped);
    machine.pass(20);
    assert_eq!(short.try_recv(), Ok(Some(Instant::from_millis(10))));
    assert_eq!(long.try_recv(), Err(oneshot::Canceled));
}
