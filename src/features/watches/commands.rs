//! The command that sets or drops a named watch.

use std::time::Duration;

use ratoon_api::v1;
use ratoon_model::limits::SLOT_BYTES_DEFAULT;
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::types::{ClusterTime, Name, Permission, Scope, SetSlot};
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};

use super::slots;

pub fn set_slot(message: internal::SetSlot) -> Planned<v1::SetWatchResponse> {
    let internal::SetSlot { watch, lag_ms_max, published_ms, is_mirror } = message;
    let v1::SetWatchRequest { scope, name, index, bytes_max, with_content, drop, session: _ } =
        watch.unwrap_or_default();
    let scope: Scope = scope.parse()?;
    let name = Name::parse("watch", &name)?;

    let is_costly = lag_ms_max > 0 || bytes_max > SLOT_BYTES_DEFAULT;
    let permission = if is_costly { Permission::Own } else { Permission::Read };
    let rules = Rules::needs(permission, &scope.namespace).despite_protection().metered();
    if drop {
        let name = scope.with_name(name);
        let audit = Audit::data("drop watch", &name);
        return Ok(rules.audit(audit).call(move |tx| {
            slots::drop_slot(tx, name)?;
            Ok(v1::SetWatchResponse { watch_index: 0, index: tx.index() })
        }));
    }

    let slot = SetSlot {
        scope,
        name,
        index,
        bytes_max,
        with_content,
        lag_max: Duration::from_millis(lag_ms_max),
        published_at: ClusterTime::from_millis(published_ms),
        is_mirror,
    };
    Ok(rules.call(move |tx| {
        let watch_index = slots::set_slot(tx, &slot)?;
        Ok(v1::SetWatchResponse { watch_index, index: tx.index() })
    }))
}
