//! Metrics that clients push (KIP-714): what is wanted of whom, whose turn it is, and what `/metrics` shows of it. Pure.

mod clients;
mod series;

use std::sync::{Mutex, MutexGuard};

use klamm_cluster::config::Subscription;
use klamm_cluster::image::{ConfigResource, ConfigResourceType, ConfigValues, MetadataImage};

use clients::Clients;
pub(crate) use clients::Wanted;
use series::AllSeries;
pub(crate) use series::Report;

/// The configs of each.
pub(crate) fn subscriptions(image: &MetadataImage) -> impl Iterator<Item = &ConfigValues> {
    let kind = ConfigResourceType::ClientMetrics;
    image
        .configs()
        .range(ConfigResource::new(kind, "")..)
        .map_while(move |(it, values)| (it.resource_type == kind).then_some(values))
}

/// That of one broker.
#[derive(Default)]
pub(crate) struct Telemetry {
    /// With the configs that they were compiled from.
    subscriptions: Mutex<(Vec<ConfigValues>, Vec<Subscription>)>,
    clients: Mutex<Clients>,
    series: Mutex<AllSeries>,
}

impl Telemetry {
    /// Of a client as [`Subscription::matches`] takes it.
    pub(crate) fn wanted(&self, image: &MetadataImage, client: [&str; 6]) -> Wanted {
        let configs: Vec<_> = subscriptions(image).cloned().collect();
        let (known, subscriptions) = &mut *self.subscriptions.lock().expect("nothing panics in here");
        if *known != configs {
            // A pattern that only Java reads matches nobody.
            *subscriptions = configs
                .iter()
                .flat_map(|values| Subscription::of(values.iter().map(|(key, text)| (&**key, &**text))))
                .collect();
            *known = configs;
        }
        Wanted::of(client[0], subscriptions.iter().filter(|it| it.matches(client)))
    }

    pub(crate) fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock().expect("nothing panics in here")
    }

    pub(crate) fn series(&self) -> MutexGuard<'_, AllSeries> {
        self.series.lock().expect("nothing panics in here")
    }
}
