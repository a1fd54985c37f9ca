//! `--to-block` and `--to-time`, which choose the last block of a restored chain.

use blockraft_primitives::limits::TIMESTAMP_SECONDS_MAX;
use blockraft_storage::state_transfer::backup::RestoreTarget;
use clap::Args;
use serde::{Deserialize, Serialize};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// The last block of a restored chain. Without either flag, it is the last block of the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreTargetArgs {
    /// End the restored chain at this block, without the later blocks and the pool.
    #[arg(long, value_name = "NUMBER", conflicts_with = "to_time")]
    pub to_block: Option<u64>,
    /// End the restored chain at the last block at or before this time: a time with its zone, such
    /// as `2027-01-10T02:20:44Z`, or seconds since 1970.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub to_time: Option<u64>,
}

impl RestoreTargetArgs {
    /// Returns whether one of the flags is given.
    pub fn is_set(&self) -> bool {
        self.target().is_some()
    }

    /// Returns the target that the flags name.
    pub fn target(&self) -> Option<RestoreTarget> {
        self.to_block.map(RestoreTarget::Block).or_else(|| self.to_time.map(RestoreTarget::Time))
    }

    /// Returns the flags for another command's line.
    pub fn to_arguments(self) -> Vec<String> {
        match self.target() {
            Some(RestoreTarget::Block(number)) => vec!["--to-block".to_owned(), number.to_string()],
            Some(RestoreTarget::Time(seconds)) => vec!["--to-time".to_owned(), seconds.to_string()],
            None => Vec::new(),
        }
    }
}

/// Parses seconds since 1970, or a time of RFC 3339. A fraction of a second is dropped.
fn parse_time(text: &str) -> Result<u64, String> {
    match text.trim().parse() {
        Ok(seconds @ ..=TIMESTAMP_SECONDS_MAX) => return Ok(seconds),
        Ok(_) => return Err("the time looks like milliseconds: give seconds since 1970".to_owned()),
        Err(_) => {}
    }

    // Logs and `date` separate the date, the time and the zone by spaces.
    let mut words = text.split_whitespace();
    let mut time = words.next().unwrap_or_default().to_uppercase();
    if !time.contains('T') {
        time.push('T');
    }
    let time = time + &words.collect::<String>().to_uppercase().replace("UTC", "Z");

    match OffsetDateTime::parse(&time, &Rfc3339) {
        Ok(time) => {
            u64::try_from(time.unix_timestamp()).map_err(|_| "the time is before 1970".to_owned())
        }
        Err(_) if OffsetDateTime::parse(&format!("{time}Z"), &Rfc3339).is_ok() => Err(format!(
            "the time has no zone: write {time}Z for UTC, or add an offset, as in {time}+01:00"
        )),
        Err(_) => Err("expected a time with seconds and a zone, such as 2027-01-10T02:20:44Z, or \
                       seconds since 1970"
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_storage::state_transfer::backup::format_utc_time;

    const SECONDS: u64 = 1_799_547_644;

    #[test]
    fn time_is_read_in_the_forms_that_programs_print() {
        assert_eq!(format_utc_time(SECONDS), "2027-01-10T02:20:44Z");
        for text in [
            "1799547644",
            "2027-01-10T02:20:44Z",
            " 2027-01-10t02:20:44.999z ",
            "2027-01-10T03:20:44+01:00",
            "2027-01-09 21:20:44-05:00",
            "2027-01-10 02:20:44 UTC",
        ] {
            assert_eq!(parse_time(text), Ok(SECONDS), "{text}");
        }
    }

    #[test]
    fn ambiguous_time_is_refused_with_its_cause() {
        for (text, cause) in [
            ("2027-01-10T02:20:44", "no zone: write 2027-01-10T02:20:44Z"),
            ("2027-01-10 02:20:44", "no zone: write 2027-01-10T02:20:44Z"),
            ("1799547644000", "milliseconds"),
            ("1969-12-31T23:59:59Z", "before 1970"),
            ("2027-01-10", "expected a time"),
            ("", "expected a time"),
        ] {
            let error = parse_time(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
