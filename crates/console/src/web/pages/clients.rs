//! The page that ranks clients by the bytes that they produce and fetch. Only Klamm's brokers report those.

use std::collections::BTreeMap;

use klamm_util::sort::SharedSort;

use super::components::{SortColumn, show_missing};
use crate::display::truncate;
use crate::page::model::{Cell, Page, Tone, cells, labels};
use crate::snapshot::visibility::MissingData;
use crate::web::context::{PageResult, RequestContext};

/// A user and a client ID, with the bytes per second that they produce and fetch.
type Row = ([String; 2], [i64; 2]);

const SORT_COLUMNS: [SortColumn<Row>; 2] =
    [("produced", |(_, [produced, _])| Some(*produced)), ("fetched", |(_, [_, fetched])| Some(*fetched))];

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    "Clients".clone_into(&mut page.title);
    page.is_live = true;

    let reports = context.admin.broker_reports().await?;
    let has_response = reports.0.values().any(Result::is_ok);
    let mut missing = MissingData::default();
    let mut rates = BTreeMap::<_, [i64; 2]>::new();
    for (id, report) in reports {
        let report =
            if has_response { missing.ok_or_record("a broker's clients", report) } else { Some(report?) };
        let Some(report) = report else { continue };
        if report.clients.is_none() {
            page.note(Tone::Plain, format!("Broker {id} does not count the bytes of its clients."));
        }
        for client in report.clients.into_iter().flatten() {
            let [produced, fetched] =
                rates.entry([client.user.to_string(), client.client_id.to_string()]).or_default();
            *produced = produced.saturating_add(client.produced_bytes_per_second);
            *fetched = fetched.saturating_add(client.fetched_bytes_per_second);
        }
    }
    show_missing(page, &missing);

    let mut rows = Vec::from_iter(rates);
    let total = |(_, [produced, fetched]): &Row| produced.saturating_add(*fetched);
    rows.shared_sort_by_key(|row| std::cmp::Reverse(total(row)));
    page.text("The bytes per second that each client has produced and fetched in the last 30 seconds.");

    let columns = labels!["User", "Client ID", "Produced", "Fetched", "Total"];
    page.table(context.sorted(
        "clients",
        &columns,
        ("total", "descending"),
        &SORT_COLUMNS,
        rows.iter().collect(),
        |row| {
            let ([user, client_id], [produced, fetched]) = row;
            cells![
                truncate(user, 250),
                truncate(client_id, 250),
                Cell::Bytes(*produced),
                Cell::Bytes(*fetched),
                Cell::Bytes(total(row))
            ]
        },
    )?);
    Ok(())
}
