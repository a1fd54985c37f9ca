//! Finds the changes of a member's options that delete data for good.

use blockraft_options::{BlockRetention, NodeArgs};
use blockraft_primitives::limits::STATE_HISTORY_BLOCK_COUNT_DEFAULT;
use blockraft_terminal::progress_bar::format_duration;

/// Describes each retention that `new` shortens. `recorded_history` is the number of states that
/// the data directory keeps while no option sets it.
pub(super) fn shortened_retentions(
    old: &NodeArgs,
    new: &NodeArgs,
    recorded_history: Option<u64>,
) -> Vec<String> {
    let blocks = |args: &NodeArgs| args.blocks.map_or(u64::MAX, BlockRetention::block_count);
    let history = |args: &NodeArgs, earlier: u64| match args.history {
        Some(given) => given.block_count(),
        None => earlier.max(STATE_HISTORY_BLOCK_COUNT_DEFAULT).min(blocks(args)),
    };
    let old_history = history(old, recorded_history.unwrap_or(0));

    let mut shortened = Vec::new();
    for (subject, before, after) in [
        ("the states of", old_history, history(new, old_history)),
        ("the transactions and receipts of", blocks(old), blocks(new)),
    ] {
        if after < before {
            let before = if before == u64::MAX { "all".to_owned() } else { before.to_string() };
            shortened.push(format!("it will keep {subject} {after} blocks instead of {before}"));
        }
    }

    // The end of the schedule deletes no backup.
    if old.backup.backup_url.is_some() && new.backup.backup_url.is_some() {
        let count = |args: &NodeArgs| args.backup.keep_count().get();
        let span = |args: &NodeArgs| args.backup.interval().as_secs_f64() * f64::from(count(args));
        if count(new) < count(old) || span(new) < span(old) {
            let [before, after] = [old, new].map(|args| format_duration(span(args)));
            shortened.push(format!(
                "it will keep {} backups over {after} instead of {} over {before}",
                count(new),
                count(old)
            ));
        }
    }
    shortened
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_options::config_file::parse_config;

    fn shortened(old: &str, new: &str, recorded_history: Option<u64>) -> String {
        let [old, new] = [old, new].map(|text| parse_config(text).unwrap());
        shortened_retentions(&old, &new, recorded_history).join("; ")
    }

    #[test]
    fn states_and_blocks_are_compared_with_their_defaults() {
        for (old, new, recorded, expected) in [
            ("", "history = 20", None, "it will keep the states of 20 blocks instead of 100000"),
            ("", "history = 200000", None, ""),
            ("history = 20", "", Some(20), ""),
            ("history = 'full'", "", Some(u64::MAX), ""),
            (
                "",
                "history = 200000",
                Some(u64::MAX),
                "it will keep the states of 200000 blocks instead of all",
            ),
            ("blocks = 200", "", Some(200), ""),
            (
                "blocks = 200",
                "blocks = 100",
                Some(200),
                "it will keep the states of 100 blocks instead of 200; \
                 it will keep the transactions and receipts of 100 blocks instead of 200",
            ),
            (
                "",
                "blocks = 500000",
                None,
                "it will keep the transactions and receipts of 500000 blocks instead of all",
            ),
        ] {
            assert_eq!(shortened(old, new, recorded), expected, "{old} -> {new}");
        }
    }

    #[test]
    fn backups_are_compared_by_their_number_and_their_span() {
        let scheduled = |text: &str| format!("backup-url = 's3://backups/chain'\n{text}");
        for (old, new, is_shorter) in [
            ("", "backup-keep = 1", true),
            ("backup-keep = 100", "", true),
            ("", "backup-interval = '10m'", true),
            ("backup-interval = '1d'", "", true),
            ("", "backup-keep = 12\nbackup-interval = '1d'", true),
            ("", "backup-keep = 48\nbackup-interval = '30m'", false),
            ("backup-keep = 2", "", false),
        ] {
            let found = shortened(&scheduled(old), &scheduled(new), None);
            assert_eq!(!found.is_empty(), is_shorter, "{old} -> {new}: {found}");
        }
        assert_eq!(shortened("", &scheduled("backup-keep = 1"), None), "");
        assert_eq!(shortened(&scheduled(""), "", None), "");
    }
}
