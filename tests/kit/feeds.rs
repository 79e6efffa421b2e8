//! A watch that reads its feed from a replica.

use prost::Message;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_store::read::ScanBudget;
use ratoon_watches::feed;

use crate::*;

pub struct Watch {
    pub scope: Scope,
    pub cursor: FeedCursor,
    pub is_latest: bool,
}

impl Watch {
    pub fn start(replica: &Replica, scope: &str, from: Revision, with_content: bool) -> Watch {
        let scope: Scope = scope.parse().unwrap();
        let cursor = feed::start_watch(&replica.view(), &scope, &from, with_content).unwrap();
        Watch { scope, cursor, is_latest: false }
    }

    pub fn now(replica: &Replica, scope: &str) -> Watch {
        Watch::start(replica, scope, Revision::Now, false)
    }

    pub fn read_in_pages(
        &self,
        replica: &Replica,
        rows: usize,
    ) -> Result<(Vec<v1::Event>, FeedCursor), Failure> {
        let view = replica.view();
        let size = ScanBudget { rows, bytes: 10_000 };
        let mut cursor = self.cursor.clone();
        let mut events = Vec::new();
        for _ in 0..1_000 {
            let page = feed::watch(&view, &self.scope, &mut cursor, self.is_latest, size)?;
            assert!(page.events.iter().filter(|event| event.kind() != Kind::Ready).count() <= rows);
            events.extend(page.events);
            if page.caught_up {
                return Ok((events, cursor));
            }
        }
        panic!("the feed never catches up");
    }

    /// The events since the last call. Checks that a watch can stop and resume anywhere among them.
    pub fn events(&mut self, replica: &Replica) -> Result<Vec<v1::Event>, Failure> {
        let (events, cursor) = self.read_in_pages(replica, 100)?;
        let expected = without_cursors(&events);
        assert_eq!(
            without_cursors(&self.read_in_pages(replica, 1)?.0),
            expected,
            "pages may end anywhere"
        );
        // The watch of a dropped collection has ended.
        for (position, event) in
            events.iter().enumerate().filter(|(_, event)| event.kind() != Kind::Drop)
        {
            self.cursor = FeedCursor::decode(event.cursor.clone()).unwrap();
            assert_eq!(
                without_cursors(&self.read_in_pages(replica, 100)?.0),
                expected[position + 1..]
            );
        }
        self.cursor = cursor;
        Ok(events)
    }

    pub fn poll(&mut self, replica: &Replica) -> Result<String, Failure> {
        Ok(self.events(replica)?.iter().map(shown).collect::<Vec<_>>().join(", "))
    }
}

pub fn without_cursors(events: &[v1::Event]) -> Vec<v1::Event> {
    events.iter().map(|event| v1::Event { cursor: Default::default(), ..event.clone() }).collect()
}

pub fn shown(event: &v1::Event) -> String {
    let record = event.record.clone().unwrap_or_default();
    let key = escape(&record.key);
    match event.kind() {
        Kind::Put => format!("{key}={}", escape(&record.value)),
        Kind::Delete => format!("{key}-"),
        Kind::Expire => format!("{key} expired"),
        Kind::DeleteRange => format!("{key}..{}", escape(&event.end)),
        Kind::Rename => format!("Rename {} {}", event.previous_name, event.collection),
        kind => format!("{kind:?} {}", event.collection),
    }
}
