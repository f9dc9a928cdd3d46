//! Suggests the next step after the mistakes that a new user makes: no running broker, no login, or a misspelt name.

use klamm_client::runtime::{Runtime as _, SocketBuffers, TokioRuntime};
use klamm_client::{Admin, Error, ErrorCode, Properties};
use klamm_util::nearest::nearest_key;

use crate::support::report::printable;

/// Returns advice for the error of a command. `default_address` is set if the user has named no cluster.
pub(crate) async fn next_step(
    error: &Error,
    properties: &Properties,
    default_address: Option<&str>,
) -> Option<String> {
    match error.root_cause() {
        Error::Network { address, .. } | Error::NotLetIn { address, .. } => {
            let step = if is_listening(address).await? {
                properties.get("security.protocol").is_none().then_some(
                    "if the cluster is secured, add --command-config with a client file, such as klamm-secure/client.properties",
                )
            } else {
                (default_address == Some(address)).then_some(
                    "no broker is running at the default address; start one with `klamm serve`, or name yours with -b HOST:PORT",
                )
            };
            step.map(str::to_owned)
        }
        Error::Refused { code: ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, about, .. } => {
            let name = about.strip_prefix("topic ").unwrap_or(about);
            unknown_name("topic", name, &topic_names(&Admin::connect(properties).await.ok()?).await?)
        }
        Error::Refused { code: ErrorCode::GROUP_ID_NOT_FOUND, about, .. } => {
            let listings = Admin::connect(properties).await.ok()?.list_groups().await.ok()?.successes();
            let names = Vec::from_iter(listings.into_values().flatten().map(|listing| listing.group_id));
            unknown_name("group", about.strip_prefix("group ").unwrap_or(about), &names)
        }
        _ => None,
    }
}

async fn is_listening(address: &str) -> Option<bool> {
    let (host, port) = address.rsplit_once(':')?;
    let runtime = TokioRuntime::current();
    let connecting =
        runtime.connect(host.trim_matches(['[', ']']), port.parse().ok()?, SocketBuffers::default());
    Some(connecting.await.is_ok())
}

pub(crate) async fn topic_names(admin: &Admin) -> Option<Vec<String>> {
    Some(admin.list_topics().await.ok()?.into_keys().collect())
}

/// Returns the existing name that `name` was probably meant to be.
pub(crate) fn similar_name<'a>(name: &str, existing: &'a [String]) -> Option<&'a str> {
    let names = || existing.iter().map(String::as_str);
    names()
        .find(|other| other.eq_ignore_ascii_case(name))
        .or_else(|| nearest_key(name, names()).filter(|_| name.len() > 2))
}

fn unknown_name(noun: &str, name: &str, existing: &[String]) -> Option<String> {
    // The error may be about a partition of a topic that exists.
    let without_partition = name.rsplit_once('-').filter(|(_, index)| index.parse::<u32>().is_ok());
    let is_known =
        |other: &String| other == name || without_partition.is_some_and(|(topic, _)| topic == other);
    if existing.iter().any(is_known) {
        return None;
    }

    Some(match similar_name(name, existing) {
        Some(similar) => format!("did you mean the {noun} {}?", printable(similar)),
        None => format!("`klamm {noun} list` shows the {noun}s that exist"),
    })
}
