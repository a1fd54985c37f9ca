//! Keeps a member that must abandon its chain unready until that chain can be retired.

use super::faults::{Fault, Faults};
use blockraft_storage::Store;
use std::time::Duration;

/// Interval between checks of whether the chain can be retired.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns whether the chain can be retired. Otherwise the obstacle is reported as a fault.
pub(crate) async fn is_possible(store: &Store, faults: &Faults, cause: &str) -> bool {
    let store = store.clone();
    let obstacle = match tokio::task::spawn_blocking(move || store.check_retirement()).await {
        Ok(Ok(())) => {
            faults.set(Fault::Retirement, None);
            return true;
        }
        Ok(Err(error)) => error.without_directories().to_string(),
        Err(error) => error.to_string(),
    };
    let message = obstacle_text(cause, &obstacle);
    if faults.set(Fault::Retirement, Some(message.clone())) {
        tracing::error!("{message}");
    }
    false
}

/// Waits until the chain can be retired.
pub(crate) async fn wait_until_possible(store: &Store, faults: &Faults, cause: &str) {
    while !is_possible(store, faults, cause).await {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the fault message of a member that must retire its chain and cannot.
pub(crate) fn obstacle_text(cause: &str, obstacle: &str) -> String {
    format!(
        "{cause}. This member cannot set its chain aside: {obstacle}. It rejoins once there is room: `blockraft db retired` \
         lists, saves and removes retired generations"
    )
}
