//! Commands with invalid fields have no plan.

use ratoon_api::parse::milliseconds;
use ratoon_core::FEATURES;
use ratoon_model::proto::{DecodeError, v1};
use ratoon_model::types::{Code, Failure};
use ratoon_store::commands::retention::TEMPORARY_TAG_TTL_MAX;
use ratoon_store::transaction::plan::Planned;

fn users() -> Option<v1::CollectionName> {
    Some(v1::CollectionName { namespace: "prod".into(), name: "users".into() })
}

fn code(planned: Planned) -> Code {
    Failure::from(planned.unwrap_err()).code
}

#[test]
fn an_unknown_kind_is_not_treated_as_unset() {
    let drop =
        v1::DropCollectionRequest { collection: users(), dependants: 99, ..Default::default() };
    assert!(matches!((FEATURES.plan)(drop.into()), Err(DecodeError::Unknown { .. })));
}

#[test]
fn a_change_of_no_setting_is_refused() {
    let nothing = v1::ConfigureCollectionRequest { collection: users(), ..Default::default() };
    assert_eq!(code((FEATURES.plan)(nothing.into())), Code::InvalidArgument);
}

#[test]
fn the_ttl_of_a_tag_is_checked() {
    let tag = |tag: &str, ttl_ms| {
        let tag = tag.to_owned();
        v1::CreateTagRequest { collection: users(), tag, ttl_ms, ..Default::default() }
    };
    let day = TEMPORARY_TAG_TTL_MAX;
    for valid in [tag("v1", 0), tag("v1", milliseconds(day) + 1), tag("tmp-a", milliseconds(day))] {
        assert!((FEATURES.plan)(valid.into()).is_ok());
    }

    let of_namespace =
        v1::CreateTagRequest { collection: None, namespace: "a".into(), ..tag("v1", 1) };
    for invalid in
        [tag("v1", u64::MAX), tag("tmp-a", 0), tag("tmp-a", milliseconds(day) + 1), of_namespace]
    {
        assert_eq!(code((FEATURES.plan)(invalid.into())), Code::InvalidArgument);
    }
}
