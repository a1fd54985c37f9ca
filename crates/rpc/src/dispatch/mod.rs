//! Turns the text of a request into the text of its response.

pub(crate) mod calls;
pub(crate) mod sends;
