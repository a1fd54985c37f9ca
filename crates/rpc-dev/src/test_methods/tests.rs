//! Tests of the parameters of test methods.

use super::*;
use serde_json::json;

#[test]
fn mining_intervals_parse_as_seconds_or_milliseconds() {
    let interval_ms =
        |value: Value| HardhatMiningInterval::decode(0, &value.to_string()).map(|ms| ms.0);
    let rows = [
        (json!(1), 1000),
        (json!("0x5"), 5000),
        (json!(0), 0),
        (json!(500), 500),
        (json!(2000), 2000),
        (json!([3000, 6000]), 6000),
    ];
    for (value, expected) in rows {
        assert_eq!(interval_ms(value).expect("a number"), expected);
    }
    assert!(interval_ms(json!([])).is_err() && interval_ms(json!("soon")).is_err());
}
