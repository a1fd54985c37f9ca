//! Keeps a member that must abandon its chain unready until that chain can be retired.

use blockraft_pipeline::observe::{ActiveReadinessFaults, ReadinessFault};
use blockraft_storage::Store;
use std::time::Duration;

/// Interval between checks of whether this member's database can be retired (set aside and
/// replaced).
const RETIREMENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether this member's database can be retired (set aside and replaced). Otherwise the
/// obstacle is reported as a fault.
pub(crate) async fn can_retire_chain(
    store: &Store,
    faults: &ActiveReadinessFaults,
    cause: &str,
) -> bool {
    let store = store.clone();
    let obstacle = match tokio::task::spawn_blocking(move || store.ensure_can_retire_chain()).await
    {
        Ok(Ok(())) => {
            faults.set(ReadinessFault::RetirementBlocked, None);
            return true;
        }
        Ok(Err(error)) => error.redact_directories().to_string(),
        Err(error) => error.to_string(),
    };
    let message = retirement_blocked_message(cause, &obstacle);
    if faults.set(ReadinessFault::RetirementBlocked, Some(message.clone())) {
        tracing::error!("{message}");
    }
    false
}

/// Waits until this member's database can be retired (set aside and replaced).
pub(crate) async fn wait_until_chain_can_retire(
    store: &Store,
    faults: &ActiveReadinessFaults,
    cause: &str,
) {
    while !can_retire_chain(store, faults, cause).await {
        tokio::time::sleep(RETIREMENT_CHECK_INTERVAL).await;
    }
}

/// Returns the fault message of a member that must set its database aside and cannot.
pub(crate) fn retirement_blocked_message(cause: &str, obstacle: &str) -> String {
    format!(
        "{cause}. This member must replace its database, but cannot keep a copy of the old one: \
         {obstacle}. It rejoins once there is room: `blockraft db retired` lists, saves and \
         removes these copies"
    )
}
