//! Finds a change of settings that would have no effect, because test methods take precedence.

use blockraft_primitives::{DevelopmentControls, SettingsChange};

/// Returns the reason to refuse an immediate change whose value a test method overrides with
/// another one.
pub(super) fn override_refusal_reason(
    change: &SettingsChange,
    controls: &DevelopmentControls,
) -> Option<String> {
    let (setting, method) = if change.from_block.is_some() {
        return None;
    } else if conflicts(change.block_time_ms, controls.block_time_ms) {
        ("block time", "evm_setIntervalMining")
    } else if conflicts(change.gas_limit, controls.gas_limit) {
        ("gas limit", "evm_setBlockGasLimit")
    } else if conflicts(change.fee_recipient, controls.fee_recipient) {
        ("fee recipient", "anvil_setCoinbase")
    } else {
        return None;
    };
    Some(format!(
        "a test method has set another {setting}, which takes precedence over the settings: set \
         the new value with `{method}` first"
    ))
}

fn conflicts<T: PartialEq>(requested: Option<T>, overriding: Option<T>) -> bool {
    requested.is_some() && overriding.is_some() && requested != overriding
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_refused_only_if_a_test_method_has_set_another_value() {
        let controls = DevelopmentControls { gas_limit: Some(7), ..Default::default() };
        let gas_limit = |limit| SettingsChange { gas_limit: Some(limit), ..Default::default() };
        for (change, is_refused) in [
            (gas_limit(8), true),
            (gas_limit(7), false),
            (SettingsChange { from_block: Some(90), ..gas_limit(8) }, false),
            (SettingsChange { block_time_ms: Some(8), ..Default::default() }, false),
        ] {
            let reason = override_refusal_reason(&change, &controls);
            assert_eq!(reason.is_some(), is_refused, "{change:?}");
        }
    }
}
