//! Counts and indices as JSON-RPC parameters.

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, Visitor},
};
use std::fmt;

/// A count or index: a hex quantity, or a decimal number or string, which geth also accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Quantity(pub u64);

impl From<Quantity> for u64 {
    fn from(quantity: Quantity) -> Self {
        quantity.0
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = deserializer.deserialize_any(QuantityVisitor);
        number.map(Self).map_err(|_| {
            D::Error::custom("expected a hexadecimal or decimal number that fits in 64 bits")
        })
    }
}

struct QuantityVisitor;

impl Visitor<'_> for QuantityVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a quantity")
    }

    fn visit_u64<E>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        let number = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => text.parse(),
        };
        number.map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_parse_from_hex_or_decimal() {
        let rows = [
            (r#""0x1f""#, Some(31)),
            ("31", Some(31)),
            (r#""31""#, Some(31)),
            (r#""0xzz""#, None),
            ("-1", None),
        ];
        for (json, expected) in rows {
            assert_eq!(serde_json::from_str(json).ok(), expected.map(Quantity), "{json}");
        }
    }
}
