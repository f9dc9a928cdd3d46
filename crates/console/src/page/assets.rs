//! The static files for the browser. Each path contains a hash of the file, so browsers can cache it
//! indefinitely.

use std::sync::LazyLock;

pub(crate) struct Asset {
    pub(crate) path: String,
    pub(crate) media_type: &'static str,
    pub(crate) text: &'static str,
}

/// The style sheet, the script and the icon, in that order.
pub(crate) static ASSETS: LazyLock<[Asset; 3]> = LazyLock::new(|| {
    [
        ("css", "text/css; charset=utf-8", include_str!("../../assets/console.css")),
        ("js", "text/javascript; charset=utf-8", include_str!("../../assets/console.js")),
        ("svg", "image/svg+xml", include_str!("../../assets/icon.svg")),
    ]
    .map(|(extension, media_type, text)| Asset {
        path: format!("/assets/{:x}.{extension}", xxhash_rust::xxh3::xxh3_64(text.as_bytes())),
        media_type,
        text,
    })
});
