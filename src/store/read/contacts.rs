//! What a node knows of idle mirrors, besides its state.
//!
//! Being connected is not data. While nothing changes, neither end of a mirror commits anything, so
//! their rows grow old. Instead, each heartbeat leaves a *contact* in memory: the time at which the
//! row was still true. The nodes of a cluster copy contacts from each other.
//!
//! A contact only makes a row look newer. So a node that lacks one, as after a restart, overestimates
//! the lag, and never underestimates it. Commands do not see contacts, because replicas differ in them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratoon_api::parse::milliseconds;
pub use ratoon_model::proto::internal::v1::Contact;
use ratoon_model::proto::internal::v1::{NamedContact, NewContacts};
use ratoon_model::types::{ClusterTime, CollectionName, CommitTime, Index, Instant, Scope};

use crate::stored::Freshness;

/// A heartbeat may be this late, or a tenth of its interval. That leaves time to reconnect.
const LATENESS_MS_MAX: u64 = 10_000;

/// The row that a contact confirms.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Subject(String);

impl Subject {
    /// A mirror in this cluster.
    pub fn mirror(scope: &Scope) -> Subject {
        Subject(format!("mirror {scope}"))
    }

    /// The slot of a mirror in another cluster.
    pub fn slot(name: &CollectionName) -> Subject {
        Subject(format!("slot {name}"))
    }
}

/// The last contact of each idle mirror, as seen at one instant.
///
/// Contacts are timed by the monotonic clock of the machine, because a node's estimate of the cluster's
/// time can jump.
#[derive(Clone, Default)]
pub struct Contacts {
    noted: Arc<Mutex<Noted>>,
    now: Instant,
}

#[derive(Default)]
struct Noted {
    last: BTreeMap<Subject, Note>,
    count: u64,
}

struct Note {
    /// As it was at `noted_at`.
    contact: Contact,
    noted_at: Instant,
    /// The value that `Noted::count` got by it.
    number: u64,
}

impl Note {
    fn at(&self, now: Instant) -> Contact {
        let silence_ms = self.contact.silence_ms.saturating_add(milliseconds(now - self.noted_at));
        Contact { silence_ms, ..self.contact }
    }

    fn is_later_than(&self, other: &Note) -> bool {
        let now = self.noted_at.max(other.noted_at);
        let order = |note: &Note| (note.contact.published_index, Reverse(note.at(now).silence_ms));
        order(self) > order(other)
    }
}

impl Contacts {
    /// The same contacts, seen at another instant.
    pub fn at(&self, now: Instant) -> Contacts {
        Contacts { noted: self.noted.clone(), now }
    }

    pub fn get(&self, subject: &Subject) -> Option<Contact> {
        self.noted.lock().last.get(subject).map(|note| note.at(self.now))
    }

    /// The contact of a mirror, if it confirms the content that this entry has published.
    pub fn of_mirror(&self, scope: &Scope, published_index: Index) -> Option<Contact> {
        self.get(&Subject::mirror(scope)).filter(|it| it.published_index == published_index)
    }

    /// Keeps a contact, unless a later one is known.
    pub fn note(&self, subject: Subject, contact: Contact) {
        let Noted { last, count } = &mut *self.noted.lock();
        let note = Note { contact, noted_at: self.now, number: *count + 1 };
        if last.get(&subject).is_none_or(|known| note.is_later_than(known)) {
            *count = note.number;
            last.insert(subject, note);
        }
    }

    /// The contacts that were noted after `count` others. A count from before a restart may be too
    /// high, and then gets all.
    pub fn after(&self, count: u64) -> NewContacts {
        let noted = self.noted.lock();
        let known = if count <= noted.count { count } else { 0 };
        let new = noted.last.iter().filter(|(_, note)| note.number > known);
        let contacts = new.map(|(subject, note)| {
            // Rounding up keeps a copy from ever looking later than its original.
            let contact = Some(note.at(self.now.max(note.noted_at) + Duration::from_millis(1)));
            NamedContact { subject: subject.0.clone(), contact }
        });
        NewContacts { contacts: contacts.collect(), count: noted.count }
    }

    /// Notes the contacts of another node, which was asked at the instant of `self` or later.
    pub fn merge(&self, contacts: Vec<NamedContact>) {
        for NamedContact { subject, contact } in contacts {
            self.note(Subject(subject), contact.unwrap_or_default());
        }
    }

    /// Forgets all other subjects.
    pub fn retain(&self, existing: &BTreeSet<Subject>) {
        self.noted.lock().last.retain(|subject, _| existing.contains(subject));
    }
}

/// When a contact arrived, by the assumed clock.
pub fn arrival_of(contact: &Contact, now: CommitTime) -> ClusterTime {
    now.assumed - Duration::from_millis(contact.silence_ms)
}

/// Whether the mirror still counts as connected by this contact.
pub fn is_connected(contact: &Contact) -> bool {
    contact.silence_ms <= contact.heartbeat_ms + LATENESS_MS_MAX.max(contact.heartbeat_ms / 10)
}

impl Freshness {
    /// The same content, as recent as a contact has found it.
    pub(super) fn confirmed_by(self, contact: &Contact, now: CommitTime) -> Freshness {
        let Contact { source_index, age_ms, .. } = *contact;
        Freshness { source_index, at: arrival_of(contact, now), age_ms, ..self }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn scope() -> Scope {
        "shop/prices".parse().unwrap()
    }

    fn note(contacts: &Contacts, published_index: Index, at_ms: u64) {
        let contact = Contact { published_index, ..Contact::default() };
        contacts.at(Instant::from_millis(at_ms)).note(Subject::mirror(&scope()), contact);
    }

    fn silence_ms(contacts: &Contacts, published_index: Index, at_ms: u64) -> Option<u64> {
        let contact = contacts.at(Instant::from_millis(at_ms)).of_mirror(&scope(), published_index);
        contact.map(|contact| contact.silence_ms)
    }

    #[test]
    fn a_contact_confirms_only_its_own_content_and_yields_to_later_ones() {
        let contacts = Contacts::default();
        for (published_index, at_ms) in [(7, 200), (7, 100), (6, 300)] {
            note(&contacts, published_index, at_ms);
        }
        assert_eq!(silence_ms(&contacts, 7, 500), Some(300));
        assert_eq!(silence_ms(&contacts, 8, 500), None);
    }

    #[test]
    fn nodes_with_different_clocks_copy_a_contact_once_and_never_make_it_later() {
        let [first, second] = [Contacts::default(), Contacts::default()];
        let [first, second] =
            [first.at(Instant::from_millis(500)), second.at(Instant::from_millis(9_000))];
        note(&first, 7, 200);
        let new = first.after(0);
        second.merge(new.contacts);
        first.merge(second.after(0).contacts);

        assert_eq!(silence_ms(&second, 7, 9_000), Some(301));
        assert_eq!(first.after(new.count).contacts, []);
        assert_eq!(first.after(new.count + 1).contacts.len(), 1, "as after a restart");
    }
}
