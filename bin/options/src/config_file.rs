//! The file of `node --config`: TOML whose keys are the flags' names. Its keys are converted to
//! flags and parsed by clap, so that each accepts the same values as its flag.

use crate::{NodeArgs, env_vars::is_given};
use anyhow::{Context, bail, ensure};
use blockraft_host::text_file;
use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches, builder::Resettable};
use std::path::Path;
use toml::{Table, Value};

/// Returns the options of `node`, whose flags and variables are `given`. They take precedence over
/// the file at `path`, which is that of `--config`.
pub fn merge_config_file(path: Option<&Path>, given: &ArgMatches) -> anyhow::Result<NodeArgs> {
    override_file(path.map(read_config_file).transpose()?.unwrap_or_default(), given)
}

fn override_file(mut file: NodeArgs, given: &ArgMatches) -> anyhow::Result<NodeArgs> {
    // The file's headers are sent only to the file's URLs: they contain that provider's API key.
    if given.contains_id("fork_url") {
        file.upstream.fork_header.clear();
    }
    if given.contains_id("follow") {
        file.follow.follow_header.clear();
    }

    let mut given = given.clone();
    for arg in NodeArgs::augment_args(Command::new("node")).get_arguments() {
        if !is_given(arg, &given) {
            given.try_clear_id(arg.get_id().as_str())?;
        }
    }
    file.update_from_arg_matches_mut(&mut given)?;
    Ok(file)
}

fn read_config_file(path: &Path) -> anyhow::Result<NodeArgs> {
    let load = || parse_config(&text_file::read_text_file(path)?);
    load().with_context(|| format!("cannot load config file {}", path.display()))
}

/// Parses the text of a configuration file. It ignores this process's variables.
pub fn parse_config(text: &str) -> anyhow::Result<NodeArgs> {
    let command = NodeArgs::augment_args(Command::new("node").no_binary_name(true));
    // Environment variables override the file, and were already read with the flags.
    let command = command.mut_args(|arg| arg.env(Resettable::Reset));
    let mut flags = Vec::new();
    let table = text_file::parse_toml(text)?;
    append_table_flags(&command, "", &table, &mut flags)?;
    let matches = command.try_get_matches_from(flags).map_err(|error| {
        let text = error.to_string();
        let reason = text.lines().next().unwrap_or_default();
        anyhow::anyhow!("{}", reason.strip_prefix("error: ").unwrap_or(reason))
    })?;
    Ok(NodeArgs::from_arg_matches(&matches)?)
}

/// Converts the keys of a table and its nested tables to flags. Both the nested `rpc.txfeecap = 5`
/// and the flat `rpc-txfeecap = 5` become `--rpc.txfeecap=5`.
fn append_table_flags(
    command: &Command,
    path: &str,
    table: &Table,
    flags: &mut Vec<String>,
) -> anyhow::Result<()> {
    for (key, value) in table {
        let key = format!("{path}{key}");
        match value {
            Value::Table(inner) => append_table_flags(command, &format!("{key}."), inner, flags)?,
            _ => flags.extend(key_to_flag(command, &key, value)?),
        }
    }
    Ok(())
}

/// Converts a key and its value to a flag of `command`; `None` if the value sets nothing.
pub fn key_to_flag(command: &Command, key: &str, value: &Value) -> anyhow::Result<Option<String>> {
    let dashed = |name: &str| name.replace('.', "-");
    let mut long_flags = command.get_arguments().filter_map(|arg| Some((arg, arg.get_long()?)));
    let found = long_flags.find(|(_, long)| dashed(long) == dashed(key));
    let Some((arg, long)) = found.filter(|(_, long)| *long != "config") else {
        bail!("unknown key `{key}`: `blockraft node --help` lists the valid options");
    };
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        let is_set = value.as_bool().with_context(|| format!("`{key}` must be true or false"))?;
        return Ok(is_set.then(|| format!("--{long}")));
    }
    let text = match value {
        Value::Array(values) if values.is_empty() => match long {
            // Without these keys, a node serves every namespace, and in development every origin.
            "http.api" => bail!("`{key}` is empty: name the namespaces, or remove it to serve all"),
            "public-groups" => "none".to_owned(),
            "http-corsdomain" => String::new(),
            _ => return Ok(None),
        },
        Value::Array(values) if values.len() > 1 && arg.get_value_delimiter().is_none() => {
            bail!("`{key}` takes one value, not a list")
        }
        Value::String(text) if text.is_empty() => return Ok(None),
        Value::Array(values) => values
            .iter()
            .map(|value| format_flag_value(key, value))
            .collect::<anyhow::Result<Vec<_>>>()?
            .join(&arg.get_value_delimiter().unwrap_or(',').to_string()),
        value => format_flag_value(key, value)?,
    };
    Ok(Some(format!("--{long}={text}")))
}

/// Formats a TOML value as a flag's value. A table describes a cluster member.
fn format_flag_value(key: &str, value: &Value) -> anyhow::Result<String> {
    Ok(match value {
        Value::String(text) => text.clone(),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {
            value.to_string()
        }
        Value::Table(member) => {
            let parts = ["id", "raft-addr", "rpc-addr"].map(|part| member.get(part));
            let [Some(id), Some(raft), Some(rpc)] = parts else {
                bail!("each entry of `{key}` must have id, raft-addr and rpc-addr");
            };
            ensure!(
                member.len() == 3,
                "entries of `{key}` may contain only id, raft-addr and rpc-addr"
            );
            format!(
                "{}={}/{}",
                format_flag_value(key, id)?,
                format_flag_value(key, raft)?,
                format_flag_value(key, rpc)?
            )
        }
        Value::Array(_) => bail!("`{key}` must not contain nested lists"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::*;

    fn parse_error(text: &str) -> String {
        format!("{:#}", parse_config(text).unwrap_err())
    }

    fn with_flags(file: NodeArgs, flags: &str) -> NodeArgs {
        let line = format!("blockraft node {flags}");
        let matches = parse_command_line(line.split_whitespace().map(Into::into).collect());
        override_file(file, matches.unwrap().subcommand_matches("node").unwrap()).unwrap()
    }

    #[test]
    fn absent_switch_keeps_the_value_of_the_config_file() {
        let file = parse_config("exit-with-parent = true\nui = true\nhttp.api = [\"eth\"]");
        let merged = with_flags(file.unwrap(), "--ui false --http.api net");
        assert!(merged.exit_with_parent);
        assert_eq!((merged.ui, merged.http_api), (Some(false), Some(vec!["net".to_owned()])));
    }

    #[test]
    fn headers_of_the_config_file_are_sent_only_to_its_urls() {
        let file = "fork-url = 'a'\nfork-header = 'K: 1'\nfollow = 'a'\nfollow-header = 'K: 2'";
        for (flags, expected) in [
            ("", ["K: 1", "K: 2"]),
            ("--fork-url b", ["", "K: 2"]),
            ("--follow b", ["K: 1", ""]),
            ("--fork-url b --fork-header L:3 --follow-header L:4", ["L:3", "L:4"]),
        ] {
            let merged = with_flags(parse_config(file).unwrap(), flags);
            let headers = [merged.upstream.fork_header, merged.follow.follow_header];
            assert_eq!(headers.map(|headers| headers.concat()), expected, "{flags}");
        }
    }

    #[test]
    fn log_json_works_with_and_without_a_value_on_any_command() {
        for line in ["node FLAG", "FLAG node", "dev FLAG", "forward FLAG a:1", "member list FLAG"] {
            for (flag, expected) in [
                ("", None),
                ("--log-json", Some(true)),
                ("--log-json true", Some(true)),
                ("--log-json false", Some(false)),
                ("--log-json=no", Some(false)),
            ] {
                let line = format!("blockraft {}", line.replace("FLAG", flag));
                let matches = parse_command_line(line.split_whitespace().map(Into::into).collect());
                let cli = Cli::from_arg_matches(&matches.unwrap()).unwrap();
                assert_eq!(cli.log_json, expected, "{line}");
                if let CliCommand::Node(args) = cli.command {
                    assert_eq!(args.log_json, expected, "{line}");
                }
            }
        }
    }

    #[test]
    fn flags_override_the_config_file() {
        let file = parse_config(
            "node-id = 2\nraft-addr = \"127.0.0.1:1\"\nblock-time = 0.25\n\
             [[members]]\nid = 2\nraft-addr = \"a:1\"\nrpc-addr = \"a:2\"\n",
        );
        let merged = with_flags(file.unwrap(), "--node-id 7");
        assert_eq!(merged.node_id, Some(7));
        assert_eq!(merged.raft_addr, Some("127.0.0.1:1".parse().unwrap()));
        assert_eq!(merged.block_time, Some(BlockTimeMs(250)));
        let member = ClusterMemberArg { id: 2, raft_addr: "a:1".into(), rpc_addr: "a:2".into() };
        assert_eq!(merged.members, Some(vec![member]));
    }

    #[test]
    fn packaged_config_file_parses_with_all_examples_enabled() {
        let text = include_str!("../../../etc/package/node.toml");
        assert_eq!(parse_config(text).unwrap().members.map(|members| members.len()), Some(1));
        // An example begins with # and no space. It replaces an active line with the same key.
        let examples: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix('#'))
            .filter(|line| !line.starts_with(' '))
            .collect();
        let key = |line: &str| line.split(" = ").next().unwrap_or_default().to_owned();
        let given = text.lines().filter(|line| line.contains(" = ") && !line.starts_with('#'));
        let given = given.filter(|line| !examples.iter().any(|example| key(example) == key(line)));
        let all: Vec<&str> = given.chain(examples.iter().copied()).collect();
        let file = parse_config(&all.join("\n")).unwrap();
        assert_eq!((file.members.map(|members| members.len()), file.threads), (Some(3), Some(8)));
    }

    #[test]
    fn config_keys_accept_the_same_values_as_their_flags() {
        let members = |text: &str| parse_config(text).unwrap().members.map(|members| members.len());
        assert_eq!(members("members = \"1=a:1/a:2,2=b:1/b:2\""), Some(2));
        assert_eq!(members("members = [\"1=a:1/a:2\", \"2=b:1/b:2\"]"), Some(2));
        for text in ["rpc.txfeecap = \"5\"", "rpc-txfeecap = 5", "[rpc]\ntxfeecap = 5"] {
            assert_eq!(parse_config(text).unwrap().rpc_txfeecap.as_deref(), Some("5"), "{text}");
        }
        for text in ["http-vhosts = \"a,b\"", "http.vhosts = [\"a\", \"b\"]"] {
            let vhosts = parse_config(text).unwrap().shared.http_vhosts;
            assert_eq!(vhosts, Some(vec!["a".to_owned(), "b".to_owned()]), "{text}");
        }
        let file = parse_config("node-id = \"3\"\nexit-with-parent = true").unwrap();
        assert_eq!((file.node_id, file.exit_with_parent), (Some(3), true));
        let file = parse_config("fee-recipient = \"\"\nlog-json = \"yes\"\ndistribution = \"Off\"")
            .unwrap();
        assert_eq!((file.fee_recipient, file.log_json), (None, Some(true)));
        assert_eq!(file.distribution, Some(DistributedExecutionModeArg::Off));
        assert_eq!(
            parse_error("threads = 0"),
            "invalid value '0' for '--threads <THREADS>': 0 is not in 1..=256"
        );
        assert_eq!(
            parse_error("rpc-txfeecap = 5\nrpc.txfeecap = 5"),
            "the argument '--rpc.txfeecap <ETHER>' cannot be used multiple times"
        );
    }

    #[test]
    fn lists_in_the_config_file_are_obeyed_or_refused() {
        for text in ["http.api = \"eth, Net\"", "http.api = [\" eth\", \"NET \"]"] {
            assert_eq!(parse_config(text).unwrap().http_api.unwrap(), ["eth", "net"], "{text}");
        }
        assert_eq!(parse_config("http.corsdomain = []").unwrap().http_corsdomain.unwrap(), [""]);

        for (text, cause) in [
            ("http.api = [\"eht\"]", "no method has this namespace"),
            ("http.api = []", "`http.api` is empty"),
            ("datadir = [\"a\", \"b\"]", "`datadir` takes one value"),
        ] {
            let error = parse_error(text);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn history_option_accepts_full_or_a_block_count() {
        for (text, history) in
            [("\"full\"", BlockRetention::Full), ("128", BlockRetention::Blocks(128))]
        {
            assert_eq!(
                parse_config(&format!("history = {text}\n")).unwrap().history,
                Some(history)
            );
            let table =
                Table::from_iter([("history".to_owned(), Value::try_from(history).unwrap())]);
            assert_eq!(toml::to_string(&table).unwrap(), format!("history = {text}\n"));
        }
        assert_eq!(
            (BlockRetention::Full.block_count(), BlockRetention::Blocks(7).block_count()),
            (u64::MAX, 7)
        );
        for text in ["history = \"all\"", "history = -1", "history = true"] {
            assert!(parse_config(text).is_err(), "{text}");
        }
    }

    #[test]
    fn engine_api_is_disabled_by_default() {
        assert!(!parse_config("node-id = 2\n").unwrap().shared.authrpc.is_enabled());
        let file =
            parse_config("authrpc.port = 8552\nauthrpc.vhosts = [\"*\"]\n").unwrap().shared.authrpc;
        assert!(file.is_enabled());
        assert_eq!((file.port, file.vhosts), (Some(8552), Some(vec!["*".to_owned()])));
    }

    #[test]
    fn config_syntax_error_reports_the_line_number_but_not_its_content() {
        let refused = parse_error("node-id = 2\ntest-key = s3cr3t-without-quotes\n");
        assert!(
            refused.starts_with("line 2 is not valid TOML") && !refused.contains("s3cr3t"),
            "{refused}"
        );
    }

    #[test]
    fn unknown_config_key_is_rejected() {
        for key in ["node-idd", "authrpc.prot", "config", "nothing"] {
            let refused = parse_error(&format!("{key} = 2\n"));
            assert!(refused.starts_with(&format!("unknown key `{key}`")), "{refused}");
        }
    }
}
