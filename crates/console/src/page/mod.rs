//! The building blocks of a page. The handlers in `web` decide what a page shows, and only `html` and `json`
//! know how to render it.

pub(crate) mod assets;
mod chart;
pub(crate) mod form;
pub(crate) mod html;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod link;
pub(crate) mod model;
