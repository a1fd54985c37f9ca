//! The one place that writes to standard output.

use clap::ValueEnum;
use serde::Serialize;
use std::fmt::Display;

/// The output format that `-o` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum BenchOutputFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object on the last line of standard output.
    Json,
}

impl BenchOutputFormat {
    /// Prints a command's result to standard output in this format.
    #[expect(clippy::print_stdout, reason = "the result of a command goes to standard output")]
    pub fn print_result<T: Serialize + Display>(self, value: &T) {
        match self {
            Self::Text => println!("{value}"),
            Self::Json => println!(
                "{}",
                serde_json::to_string(value).expect("a report has string keys and finite numbers")
            ),
        }
    }

    /// Prints progress to standard error, so that the output of `-o json` stays valid.
    pub fn print_progress(self, text: impl Display) {
        eprintln!("{text}");
    }
}
