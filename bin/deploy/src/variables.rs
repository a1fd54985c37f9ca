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

/// Reads a file that was written for a shell, with its quotes, comments and `export`. The error
/// has the number of a line that is no assignment, but not its text, which may be a secret.
pub(crate) fn parse_shell_variables(text: &str) -> anyhow::Result<Variables> {
    let mut variables = Variables::new();
    for (number, line) in (1_u64..).zip(text.lines()) {
        let assignments = parse_shell_line(line);
        variables.extend(assignments.with_context(|| format!("line {number} is not NAME=value"))?);
    }
    Ok(variables)
}

fn parse_shell_line(line: &str) -> Option<Variables> {
    let line = line.trim().trim_end_matches(';');
    // A shell allows no spaces around the equals sign, but people type them.
    let parts: Vec<_> = line.splitn(2, '=').map(str::trim).collect();
    let words = shlex::split(&parts.join("="))?;

    let assignments = words.iter().skip_while(|word| *word == "export");
    assignments
        .map(|word| {
            let (name, value) = word.split_once('=')?;
            is_variable_name(name).then(|| (name.to_owned(), value.to_owned()))
        })
        .collect()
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
    fn shell_lines_are_read_as_people_type_them() {
        for text in [
            "A=x#1  # a comment\n\n# B=3\nB=y=",
            "A=\"x#1\" # it's rotated\nB='y='",
            "export A=x#1 B=y=",
            "export A=\"x#1\";\r\nB = y=\r\n",
        ] {
            let variables = parse_shell_variables(text).unwrap();
            assert_eq!(Vec::from_iter(variables.values()), ["x#1", "y="], "{text}");
        }
    }

    #[test]
    fn unreadable_shell_line_is_named_by_its_number() {
        for line in ["B: secret", "B=\"secret", "B=top secret", "export\u{a0}B=secret"] {
            let error = parse_shell_variables(&format!("A=1\n{line}\n")).unwrap_err();
            assert_eq!(format!("{error:#}"), "line 2 is not NAME=value", "{line}");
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
