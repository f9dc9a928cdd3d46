//! What a page is made of. The pages of `web` say what is shown; `html` and `json` alone know how.

pub(crate) mod assets;
mod chart;
pub(crate) mod form;
pub(crate) mod html;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod link;
pub(crate) mod model;
