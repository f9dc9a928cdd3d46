//! Combines the changes to one table into a few statements. This module is pure.
//!
//! Each statement takes one array of texts for each column, so values never appear in SQL.

use std::collections::BTreeMap;

/// The values of some columns, by the columns' indexes.
pub type Cells = BTreeMap<usize, Option<String>>;

pub struct Column {
    pub name: String,
    pub quoted_name: String,
    /// The type without its length. A cast to a length would truncate a value, where an assignment reports an error.
    pub type_name: String,
    pub is_generated: bool,
    /// A column that is `GENERATED ALWAYS AS IDENTITY` can be inserted, but not updated.
    pub is_insert_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Truncate,
    Delete,
    Insert,
    Upsert,
    /// An upsert of a row that omits unchanged values.
    Patch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    pub action: Action,
    pub key: Cells,
    pub others: Cells,
}

/// Changes with the same action and the same columns.
pub type Group = Vec<RowChange>;

/// Returns groups that have the same effect as the changes, if they are applied in order. A statement must not touch a
/// row twice, so upserts and deletes of one key are folded into one.
pub fn plan(changes: Vec<RowChange>) -> Vec<Group> {
    let mut groups = Vec::new();
    let mut folded = Folded::default();
    for change in changes {
        let is_foldable = matches!(change.action, Action::Delete | Action::Upsert | Action::Patch);
        if !is_foldable || folded.rows.keys().next().is_some_and(|key| !key.keys().eq(change.key.keys())) {
            std::mem::take(&mut folded).finish(&mut groups);
        }
        if is_foldable { folded.add(change) } else { push(&mut groups, change) }
    }
    folded.finish(&mut groups);
    groups
}

#[derive(Default)]
struct Folded {
    /// Whether each key is deleted first, and what is written afterwards.
    rows: BTreeMap<Cells, (bool, Option<(Action, Cells)>)>,
}

impl Folded {
    fn add(&mut self, mut change: RowChange) {
        let (is_deleted, written) = self.rows.entry(change.key).or_default();
        match written {
            _ if change.action == Action::Delete => {
                *is_deleted = true;
                *written = None;
            }
            Some((action, cells)) => {
                *action = change.action.min(*action);
                cells.append(&mut change.others);
            }
            None => *written = Some((change.action, change.others)),
        }
    }

    fn finish(self, groups: &mut Vec<Group>) {
        let mut changes = Vec::new();
        for (key, (is_deleted, written)) in self.rows {
            changes.extend(is_deleted.then(|| RowChange {
                action: Action::Delete,
                key: key.clone(),
                others: Cells::new(),
            }));
            changes.extend(written.map(|(action, others)| RowChange { action, key, others }));
        }
        changes.sort_by(|a, b| a.action.cmp(&b.action).then_with(|| a.others.keys().cmp(b.others.keys())));
        let mut own = Vec::new();
        changes.into_iter().for_each(|change| push(&mut own, change));
        groups.append(&mut own);
    }
}

fn push(groups: &mut Vec<Group>, change: RowChange) {
    let fits = |first: &RowChange| {
        first.action == change.action
            && first.key.keys().eq(change.key.keys())
            && first.others.keys().eq(change.others.keys())
    };
    match groups.last_mut().filter(|group| fits(&group[0])) {
        Some(group) => group.push(change),
        None => groups.push(vec![change]),
    }
}

/// Returns the statement for a group that starts with `change`. Its parameters are the key's columns, then the others.
pub fn sql(table: &str, columns: &[Column], change: &RowChange) -> String {
    let used: Vec<&Column> =
        change.key.keys().chain(change.others.keys()).map(|index| &columns[*index]).collect();
    let (key, others) = used.split_at(change.key.len());
    let updated: Vec<&Column> = others.iter().copied().filter(|column| !column.is_insert_only).collect();
    let list = |columns: &[&Column], separator: &str, item: &dyn Fn(usize, &Column) -> String| {
        columns
            .iter()
            .enumerate()
            .map(|(index, column)| item(index + 1, column))
            .collect::<Vec<_>>()
            .join(separator)
    };
    let names = list(&used, ", ", &|_, column| column.quoted_name.clone());
    let input = format!(
        "(select {} from unnest({}) as raw ({names})) as input",
        list(&used, ", ", &|_, it| format!("{0}::{1} as {0}", it.quoted_name, it.type_name)),
        list(&used, ", ", &|number, _| format!("${number}::text[]")),
    );
    let is_same_row = list(key, " and ", &|_, it| format!("target.{0} = input.{0}", it.quoted_name));
    let assignments =
        |source: &str| list(&updated, ", ", &|_, it| format!("{0} = {source}.{0}", it.quoted_name));
    let insert = format!("insert into {table} ({names}) overriding system value select * from {input}");
    let conflict = format!("on conflict ({})", list(key, ", ", &|_, column| column.quoted_name.clone()));
    // An insert checks NOT NULL before it looks for a conflict, so an existing row must be updated directly.
    let insert_missing =
        format!("{insert} where not exists (select from {table} as target where {is_same_row})");
    match change.action {
        Action::Truncate => format!("delete from {table}"),
        Action::Delete => format!("delete from {table} as target using {input} where {is_same_row}"),
        Action::Insert => insert,
        Action::Upsert if updated.is_empty() => format!("{insert} {conflict} do nothing"),
        Action::Upsert => format!("{insert} {conflict} do update set {}", assignments("excluded")),
        Action::Patch if updated.is_empty() => insert_missing,
        Action::Patch => format!(
            "with updated as (update {table} as target set {} from {input} where {is_same_row}) {insert_missing}",
            assignments("input")
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn apply(table: &mut BTreeMap<Cells, Cells>, change: RowChange) {
        match change.action {
            Action::Truncate => table.clear(),
            Action::Delete => _ = table.remove(&change.key),
            _ => table.entry(change.key).or_default().extend(change.others),
        }
    }

    fn any_change() -> impl Strategy<Value = RowChange> {
        let action = prop::sample::select(vec![
            Action::Truncate,
            Action::Delete,
            Action::Delete,
            Action::Upsert,
            Action::Upsert,
            Action::Patch,
        ]);
        let others = prop::collection::btree_map(1..4_usize, prop::option::of("[a-c]"), 0..3);
        (action, "[1-3]", others).prop_map(|(action, key, others)| RowChange {
            action,
            key: Cells::from([(0, Some(key))]),
            others,
        })
    }

    proptest! {
        #[test]
        fn a_plan_has_the_effect_of_its_changes(
            existing in prop::collection::vec(any_change(), 0..5),
            changes in prop::collection::vec(any_change(), 0..20),
        ) {
            let mut expected = BTreeMap::new();
            existing.into_iter().for_each(|change| apply(&mut expected, change));
            let mut actual = expected.clone();
            changes.iter().for_each(|change| apply(&mut expected, change.clone()));
            for group in plan(changes) {
                let keys: BTreeSet<_> = group.iter().map(|change| &change.key).collect();
                prop_assert!(keys.len() == group.len() || group[0].action == Action::Truncate);
                group.into_iter().for_each(|change| apply(&mut actual, change));
            }
            prop_assert_eq!(actual, expected);
        }
    }
}
