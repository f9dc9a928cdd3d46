//! Compatibility checks for array items, position by position.

use super::graph::{ANYTHING, Counts, Graph, NOTHING, Node, NodeIndex};
use crate::comparison::{Comparison, Walked};

impl<'a> Comparison<'a, Graph> {
    pub(super) fn items(&mut self, reader: &Node, writer: &Node) -> Walked {
        // The position after the end of both lists represents all remaining items.
        let further = reader.first_items.len().max(writer.first_items.len());
        for position in (0..=further).take(writer.item_count.max) {
            let read = reader.item(position).unwrap_or(ANYTHING);
            let written = writer.item(position).unwrap_or(ANYTHING);
            let step = if position == further { "items".to_owned() } else { position.to_string() };
            self.below(step, |this| match (read, written) {
                (NOTHING, _) if !this.accepts(read, written)? => {
                    this.narrower("ITEM_REMOVED_FROM_CLOSED_CONTENT_MODEL", "no item here", "one")
                }
                (_, ANYTHING) if !this.accepts(read, written)? => {
                    this.narrower("ITEM_ADDED_TO_OPEN_CONTENT_MODEL", "only some values here", "any value")
                }
                _ => this.schemas(read, written),
            })?;
        }
        Ok(())
    }

    /// Compares `unevaluatedItems` when it appears next to other subschemas. On its own, the keyword is
    /// equivalent to `items`.
    pub(super) fn unevaluated_items(
        &mut self,
        schema: NodeIndex,
        reader: &'a Node,
        writer: &'a Node,
    ) -> Walked {
        let readers = self.in_place(self.reader, reader)?;
        if readers[1..].iter().any(|node| node.further_items.or(node.unevaluated_items).is_some()) {
            return Ok(());
        }
        let evaluated_count = readers.iter().map(|node| node.first_items.len()).max().unwrap_or(0);
        let contained: Vec<NodeIndex> = readers.iter().filter_map(|node| Some(node.contains?.0)).collect();
        let writers = if writer.unevaluated_items.is_some() {
            self.in_place(self.writer, writer)?
        } else {
            vec![writer]
        };
        let written = writers.into_iter().flat_map(|node| {
            let others =
                [node.further_items, node.unevaluated_items, node.contains.map(|contains| contains.0)];
            node.first_items.iter().copied().skip(evaluated_count).chain(others.into_iter().flatten())
        });
        let is_open = writer.further_items.or(writer.unevaluated_items).is_none();
        'written: for written in written.chain(is_open.then_some(ANYTHING)) {
            for read in &contained {
                if self.accepts(*read, written)? {
                    continue 'written;
                }
            }
            self.below("unevaluatedItems", |this| this.schemas(schema, written))?;
        }
        Ok(())
    }

    pub(super) fn contains(&mut self, schema: NodeIndex, reader: &Node, writer: &Node) -> Walked {
        let counts = reader.contains.map_or(Counts::ANY, |contains| contains.1);
        let Some((written, written_counts)) = writer.contains else {
            return self.counts("CONTAINS_NARROWED", counts, Counts::ANY);
        };
        self.counts("CONTAINS_NARROWED", counts, written_counts)?;
        if counts.max < usize::MAX && !self.is_no_wider(schema, written)? {
            self.report("CONTAINS_NARROWED", "more items count towards the reader's `maxContains`");
        }
        self.below("contains", |this| this.schemas(schema, written))
    }
}
