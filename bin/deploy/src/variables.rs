//! Files of environment variables, in the form that both systemd and a shell read.

use anyhow::Context;
use std::collections::BTreeMap;

/// The variables of a file, by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// Reads lines of the form `NAME=value`, and ignores all others, as systemd does.
pub(crate) fn parse_variables(text: &str) -> Variables {
    let mut variables = Variables::new();
    for line in text.lines() {
        if let Some((name, value)) = line.split_once('=')
            && is_variable_name(name.trim())
        {
            variables.insert(name.trim().to_owned(), unquote(value.trim()));
        }
    }
    variables
}

/// Reads a file that a person has written: one assignment in each line, which may also have
/// `export` and a comment. The error names a line by its number, as its text may be a secret.
pub(crate) fn parse_shell_variables(text: &str) -> anyhow::Result<Variables> {
    let lines = (1_u64..).zip(text.lines()).filter(|(_, line)| !is_blank_or_comment(line));
    lines
        .map(|(number, line)| {
            parse_assignment(line).with_context(|| {
                format!("line {number} is not NAME=value: quote a value with a space, `;` or `#`")
            })
        })
        .collect()
}

/// Unlike a shell, this keeps the backslashes and inner quotes of an unquoted value, which a pasted
/// secret may have, and allows spaces around the equals sign.
fn parse_assignment(line: &str) -> Option<(String, String)> {
    let (words, rest) = line.split_once('=')?;
    let (["export", name] | [name]) = words.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };

    let text = rest.trim_start();
    let length = match text.chars().next() {
        Some('#') if text != rest => 0,
        Some(quote @ ('"' | '\'')) => {
            let is_escaped = |index: usize| {
                quote == '"'
                    && text[..index].bytes().rev().take_while(|c| *c == b'\\').count() % 2 == 1
            };
            text.match_indices(quote).skip(1).find(|(index, _)| !is_escaped(*index))?.0 + 1
        }
        _ => text.find(|c: char| c.is_whitespace() || c == ';').unwrap_or(text.len()),
    };
    let (value, remainder) = text.split_at(length);
    // Without a space before it, `#` may be a part of a secret.
    let remainder = remainder.trim_start_matches(';');
    let is_end = !remainder.starts_with('#') || (length == 0 && text != rest);
    (is_variable_name(name) && is_end && is_blank_or_comment(remainder))
        .then(|| (name.to_owned(), unquote(value)))
}

fn is_blank_or_comment(text: &str) -> bool {
    text.trim_start().chars().next().is_none_or(|first| first == '#')
}

/// Returns one line for each variable. A value must not contain a line break.
pub(crate) fn format_variables(variables: &Variables) -> String {
    let mut text = String::new();
    for (name, value) in variables {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=,+@[]".contains(c);
        if value.chars().all(is_plain) {
            text += &format!("{name}={value}\n");
        } else {
            let escape = |value: String, c| value.replace(c, &format!("\\{c}"));
            let escaped = ESCAPED.into_iter().fold(value.clone(), escape);
            text += &format!("{name}=\"{escaped}\"\n");
        }
    }
    text
}

pub(crate) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The characters that need a backslash between double quotes. The backslash itself comes first.
const ESCAPED: [char; 4] = ['\\', '"', '$', '`'];

fn unquote(value: &str) -> String {
    let between = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    let Some(inner) = between('"') else { return between('\'').unwrap_or(value).to_owned() };

    let mut text = String::new();
    let mut characters = inner.chars().peekable();
    while let Some(c) = characters.next() {
        let escaped = characters.next_if(|next| c == '\\' && ESCAPED.contains(next));
        text.push(escaped.unwrap_or(c));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shell_reads_exported_variables() {
        let text = " export A=1\n B=2\r\n#C=3\nexport\tD=4\n";
        assert_eq!(format_variables(&parse_variables(text)), "B=2\n");
        assert_eq!(format_variables(&parse_shell_variables(text).unwrap()), "A=1\nB=2\nD=4\n");
    }

    #[test]
    fn assignments_are_read_as_people_type_them() {
        for (line, value) in [
            ("A=x#1=  # a comment", "x#1="),
            ("A=\"x; y\" # it's \"rotated\"", "x; y"),
            ("export A='x'; # rotated", "x"),
            ("export\u{a0}A=x;\r", "x"),
            ("A = x", "x"),
            ("A=   # none", ""),
            ("A=#x", "#x"),
            (r#"A="x\\""#, r"x\"),
            (r"A=a\b'c", r"a\b'c"),
            (r#"A="a\"b""#, "a\"b"),
        ] {
            let variables = parse_shell_variables(&format!("\n # B=1\n{line}\n")).unwrap();
            assert_eq!(variables, Variables::from([("A".to_owned(), value.to_owned())]), "{line}");
        }
    }

    #[test]
    fn unreadable_line_is_named_by_its_number() {
        for line in [
            "B: secret",
            "B=\"secret",
            "B=top secret",
            "B=1; C=secret",
            "set B=secret",
            "B=a;#secret",
        ] {
            let error = parse_shell_variables(&format!("A=1\n{line}\n")).unwrap_err().to_string();
            assert!(error.starts_with("line 2 is not NAME=value"), "{line}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn values_stay_text() {
        for value in ["", "a b", "$(id) `id` \"x\" 'y'", "back\\slash\\", "[::1]:1,b:2"] {
            let variables = Variables::from([("NAME".to_owned(), value.to_owned())]);
            let text = format_variables(&variables);
            assert_eq!(parse_variables(&text), variables, "{text}");

            let script = format!("{text}printf %s \"$NAME\"");
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), value);
        }
    }
}
