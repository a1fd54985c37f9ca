//! The protocol between a forwarder and the members: headers, log positions, cursors, profiles, and
//! the control lines of WebSockets.
//!
//! The two sides may be of different releases. A new field must be optional, and no name changes.

mod cursor_exchange;
mod filter_cursor;
mod head_cursor;
mod headers;
mod idempotency_key;
mod member_profile;
mod membership;
mod min_position;
mod process_clock;
mod resumption;
mod visible_position;

pub use cursor_exchange::{
    CURSORS_HEADER, FilterCriteria, ForwardedFilter, ForwardedFilters, GrantedPolls,
    ReturnedCursors,
};
pub use filter_cursor::{FilterCursor, PollStart};
pub use head_cursor::{HeadChangePosition, HeadHistoryCursor};
pub use headers::{
    CONSISTENCY_HEADER, FORWARDER_STATUS_PATH, MIN_BLOCK_HEADER, REQUEST_LIMIT_HEADER,
    RETRY_HEADER, from_json_header, to_json_header,
};
pub use idempotency_key::{
    CLOCK_HEADER, ClockReport, DEADLINE_EXTENSION_HEADER, DeadlineExtension, ForwardedRequestId,
    RequestStamp, STAMP_HEADER, unknown_outcome_advice,
};
pub use member_profile::{
    HistoryRetention, MemberExposure, MemberProfile, PROFILE_HEADER, SettingHashes,
};
pub use membership::{
    ClusterOrigin, MEMBERSHIP_HEADER, MembershipReport, ORIGIN_HEADER, membership_header,
};
pub use min_position::{
    BEHIND_HEADER, MIN_POSITION_HEADER, MinPosition, POSITION_HEADER, POSITION_WAIT_MS_MAX,
    PositionMiss,
};
pub use process_clock::{ProcessClockTime, RemoteClockReading};
pub use resumption::{
    CONTROL_LINE_BYTES_MAX, FORWARDER_LINE_BYTES_MAX, ForwarderControlLine, MemberControlLine,
    RESUMABLE_HEADER, RESUMABLE_WITH_POSITIONS, ResumableSubscription, SubscriptionChanges,
    prepend_control_line, take_control_line,
};
pub use visible_position::VisibleLogPosition;
