//! Rewrites parameters that only anvil accepts into their standard form.

use crate::methods::param_array_limits::JsonDecodeMemoryCosts;
use alloy_primitives::U64;
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};

/// A function that rewrites one RPC parameter in place; it returns `None` if no change is needed.
type ParamRewriteFn = fn(&mut Value) -> Option<()>;

/// The methods with a parameter that is rewritten from anvil's form to the standard one, each with
/// the index of that parameter.
const PARAM_REWRITES: [(&str, usize, ParamRewriteFn); 9] = [
    ("eth_getBlockByNumber", 0, number_as_quantity),
    ("eth_getHeaderByNumber", 0, number_as_quantity),
    ("eth_getBlockTransactionCountByNumber", 0, number_as_quantity),
    ("eth_getUncleCountByBlockNumber", 0, number_as_quantity),
    ("eth_getBlockAccessListByBlockNumber", 0, number_as_quantity),
    ("trace_block", 0, number_as_quantity),
    ("eth_getLogs", 0, trim_trailing_wildcard_topics),
    ("eth_newFilter", 0, trim_trailing_wildcard_topics),
    ("eth_subscribe", 1, trim_trailing_wildcard_topics),
];

/// Returns the standard form of a call's parameters; `None` if they need no change.
pub(super) fn normalize_params(method: &str, params: &RawValue) -> Option<Box<RawValue>> {
    let &(_, index, rewrite) = PARAM_REWRITES.iter().find(|(name, ..)| *name == method)?;
    if JsonDecodeMemoryCosts::FREE_FORM.is_too_dense(params.get()) {
        return None;
    }
    let mut params: Vec<Value> = serde_json::from_str(params.get()).ok()?;
    rewrite(params.get_mut(index)?)?;
    to_raw_value(&params).ok()
}

fn number_as_quantity(block: &mut Value) -> Option<()> {
    *block = json!(U64::from(block.as_u64()?));
    Some(())
}

/// Removes the wildcards at the end of a filter's topics. geth requires a log to have a topic
/// there, and anvil does not.
fn trim_trailing_wildcard_topics(filter: &mut Value) -> Option<()> {
    let topics = filter.get_mut("topics")?.as_array_mut()?;
    let is_wildcard = |topic: &Value| match topic {
        Value::Array(choices) => choices.is_empty() || choices.contains(&Value::Null),
        topic => topic.is_null(),
    };
    let len = topics.iter().rposition(|topic| !is_wildcard(topic)).map_or(0, |last| last + 1);
    (len < topics.len()).then(|| topics.truncate(len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::methods::BUILT_IN_METHODS;

    #[test]
    fn parameter_rewrites_name_registered_methods() {
        for (name, ..) in PARAM_REWRITES {
            assert!(BUILT_IN_METHODS.get(name).is_some(), "{name}");
        }
    }

    #[test]
    fn only_anvil_specific_parameter_forms_are_rewritten() {
        let rows = [
            ("eth_getBlockByNumber", "[17,false]", Some(r#"["0x11",false]"#)),
            ("eth_getBlockByNumber", r#"["latest"]"#, None),
            ("eth_getBlockByNumber", "{}", None),
            (
                "eth_getLogs",
                r#"[{"topics":[null,"a",[],null]}]"#,
                Some(r#"[{"topics":[null,"a"]}]"#),
            ),
            ("eth_subscribe", r#"["logs",{"topics":[null]}]"#, Some(r#"["logs",{"topics":[]}]"#)),
            ("eth_newFilter", r#"[{"topics":[null,"a"]}]"#, None),
            ("eth_getBalance", "[17]", None),
        ];
        for (method, params, expected) in rows {
            let got = normalize_params(method, &RawValue::from_string(params.to_owned()).unwrap());
            assert_eq!(got.as_deref().map(RawValue::get), expected, "{params}");
        }
    }
}
