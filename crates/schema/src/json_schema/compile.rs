//! Compiles schema documents into the graph. It first collects the subschemas with their IDs and anchors, and
//! then resolves each reference.
//!
//! The compiler uses queues instead of recursion, so a chain of references can have any length.

use super::graph::{ANYTHING, Graph, NOTHING, Node, NodeIndex, Types};
use super::keywords::{Draft, Keywords};
use super::uri::resolve;
use crate::error::Fault;
use crate::json::{Json, Object};
use crate::limits::check_name_size;
use crate::source::Validation;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

impl Graph {
    pub(super) fn compile(
        document: &Json,
        references: &BTreeMap<String, Json>,
        validation: Validation,
    ) -> Result<Self, Fault> {
        let mut compiler = Compiler::default();
        compiler.graph.nodes = vec![Node::default(), Node { types: Types::NONE, ..Node::default() }];
        // Other registries assume draft 7 when a schema does not declare its draft.
        let draft = stated_draft(document).unwrap_or(Draft::Seven);
        let is_strict = validation == Validation::Strict;
        compiler.graph.root = compiler.document("", document, draft, is_strict)?;
        let mut reference_roots = Vec::new();
        for (name, document) in references {
            let draft = stated_draft(document).unwrap_or(draft);
            let root = compiler.document(name, document, draft, is_strict);
            reference_roots.push(root.map_err(|fault| fault.in_reference(name))?);
        }
        while let Some((index, keyword, target)) = compiler.unresolved.pop_front() {
            compiler
                .link(index, keyword, target)
                .map_err(|fault| compiler.placed(fault.below(keyword), index))?;
            compiler.read_all()?;
        }
        // Discard errors in the parts that a referenced schema uses itself, because those were accepted when
        // it was registered. Its other definitions were never checked.
        compiler.take_mistakes(reference_roots);
        if let Some((index, mistake)) = compiler.take_mistakes(vec![compiler.graph.root]).into_iter().next() {
            return Err(compiler.placed(mistake, index));
        }
        let mut graph = compiler.graph;
        for node in graph.nodes.iter_mut().filter(|node| node.applied().next().is_none()) {
            node.additional_properties = node.additional_properties.or(node.unevaluated_properties.take());
            if node.contains.is_none() {
                node.further_items = node.further_items.or(node.unevaluated_items.take());
            }
        }
        graph.nodes.shrink_to_fit();
        Ok(graph)
    }
}

#[derive(Default)]
struct Compiler<'a> {
    graph: Graph,
    resources: Vec<Resource<'a>>,
    resources_by_uri: BTreeMap<String, usize>,
    /// Keyed by the address of the JSON value. The pointer is used only as an identity and is never
    /// dereferenced.
    nodes_by_value: BTreeMap<*const Json, NodeIndex>,
    /// For each node, its parent and its path relative to that parent.
    parents: BTreeMap<NodeIndex, (NodeIndex, String)>,
    unread: VecDeque<(NodeIndex, &'a Json, &'a Object)>,
    /// Nodes with an unresolved reference, each with the keyword and its target.
    unresolved: VecDeque<(NodeIndex, &'static str, &'a str)>,
    /// The first error of each node. An error is reported only if the schema uses the node.
    mistakes: BTreeMap<NodeIndex, Fault>,
}

struct Resource<'a> {
    uri: String,
    value: &'a Json,
    draft: Draft,
    is_strict: bool,
    anchors: BTreeMap<&'a str, NodeIndex>,
}

impl<'a> Compiler<'a> {
    fn document(
        &mut self,
        name: &str,
        value: &'a Json,
        draft: Draft,
        is_strict: bool,
    ) -> Result<NodeIndex, Fault> {
        let uri = resolve("", split_fragment(name).0);
        let resource =
            self.add_resource(Resource { uri, value, draft, is_strict, anchors: BTreeMap::new() })?;
        let root = self.node(value, resource, None).unwrap_or(ANYTHING);
        self.read_all()?;
        Ok(root)
    }

    fn add_resource(&mut self, resource: Resource<'a>) -> Result<usize, Fault> {
        check_name_size(&resource.uri)?;
        self.resources_by_uri.entry(resource.uri.clone()).or_insert(self.resources.len());
        self.resources.push(resource);
        Ok(self.resources.len() - 1)
    }

    fn node(
        &mut self,
        value: &'a Json,
        resource: usize,
        parent: Option<(NodeIndex, String)>,
    ) -> Option<NodeIndex> {
        match value {
            Json::Object(object) if object.len() > 0 => {
                Some(*self.nodes_by_value.entry(value).or_insert_with(|| {
                    let index = self.graph.nodes.len();
                    self.graph.nodes.push(Node { resource, ..Node::default() });
                    self.parents.extend(parent.map(|parent| (index, parent)));
                    self.unread.push_back((index, value, object));
                    index
                }))
            }
            Json::Object(_) | Json::Bool(true) => Some(ANYTHING),
            Json::Bool(false) => Some(NOTHING),
            _ => None,
        }
    }

    fn read_all(&mut self) -> Result<(), Fault> {
        while let Some((index, value, object)) = self.unread.pop_front() {
            self.read(index, value, object).map_err(|fault| self.placed(fault, index))?;
        }
        Ok(())
    }

    fn read(&mut self, index: NodeIndex, value: &'a Json, object: &'a Object) -> Result<(), Fault> {
        let resource = self.identify(index, value, object)?;
        let Resource { draft, is_strict, .. } = self.resources[resource];
        let subschema = &mut |value, path| self.node(value, resource, Some((index, path)));
        let mut keywords = Keywords { object, draft, subschema, mistake: None };
        let node = Node { resource, ..keywords.node() };
        if let Some(mistake) = keywords.mistake.filter(|_| is_strict) {
            self.mistakes.insert(index, mistake);
        }
        self.graph.nodes[index] = node;
        for keyword in
            ["$ref", "$recursiveRef", "$dynamicRef"].into_iter().filter(|keyword| draft.has(keyword))
        {
            self.unresolved.extend(object.text(keyword).map(|target| (index, keyword, target)));
        }
        Ok(())
    }

    /// Records the node's ID and anchors, and returns the resource that the node belongs to.
    fn identify(&mut self, index: NodeIndex, value: &'a Json, object: &'a Object) -> Result<usize, Fault> {
        let mut resource = self.graph.nodes[index].resource;
        let outer = &self.resources[resource];
        let draft = stated_draft(value).unwrap_or(outer.draft);
        let is_strict = outer.is_strict;
        let is_document = std::ptr::eq(outer.value, value);
        let id_counts = is_document || draft >= Draft::Of2019 || object.get("$ref").is_none();
        let id = object.text(if draft == Draft::Four { "id" } else { "$id" }).filter(|_| id_counts);
        let (relative, old_anchor) = split_fragment(id.unwrap_or_default());
        if !relative.is_empty() {
            let uri = resolve(&outer.uri, relative);
            if is_document {
                check_name_size(&uri)?;
                self.resources_by_uri.entry(uri.clone()).or_insert(resource);
                self.resources[resource].uri = uri;
            } else if uri != outer.uri {
                resource =
                    self.add_resource(Resource { uri, value, draft, is_strict, anchors: BTreeMap::new() })?;
            }
        }
        let is_recursive =
            draft.has("$recursiveAnchor") && object.get("$recursiveAnchor") == Some(&Json::Bool(true));
        let dynamic = object
            .text("$dynamicAnchor")
            .filter(|_| draft.has("$dynamicAnchor"))
            .or(is_recursive.then_some(""));
        if let Some(name) = dynamic {
            self.graph.dynamic_anchors.entry(name.to_owned()).or_default().entry(resource).or_insert(index);
        }
        for name in [Some(old_anchor), object.text("$anchor"), dynamic].into_iter().flatten() {
            self.resources[resource].anchors.entry(name).or_insert(index);
        }
        Ok(resource)
    }

    fn link(&mut self, index: NodeIndex, keyword: &str, target: &str) -> Result<(), Fault> {
        let from = self.graph.nodes[index].resource;
        let (uri, fragment) = split_fragment(target);
        let fragment = percent_encoding::percent_decode_str(fragment).decode_utf8_lossy();
        let found = self
            .candidates(from, uri)
            .into_iter()
            .flatten()
            .find_map(|resource| self.find(resource, &fragment, index));
        let Some(found) = found else {
            // A meta-schema is well known and is never registered, so a reference to one is allowed. It adds
            // no constraints here.
            if self.resources[from].is_strict && Draft::named(uri).is_none() {
                let reason = format_args!(
                    "`{target:.300}` was not found in this schema or its references, and remote \
                     schemas are not fetched"
                );
                self.mistakes.entry(index).or_insert_with(|| Fault::new(reason).below(keyword));
            }
            return Ok(());
        };
        let anchors = self.graph.dynamic_anchors.get(&*fragment).filter(|_| keyword != "$ref");
        let is_dynamic =
            anchors.is_some_and(|anchors| anchors.get(&self.graph.nodes[found].resource) == Some(&found));
        let node = &mut self.graph.nodes[index];
        if is_dynamic {
            check_name_size(&fragment)?;
            node.dynamic_reference = Some((node.all_of.len(), fragment.into_owned()));
        }
        node.all_of.push(found);
        Ok(())
    }

    /// Returns the resources that `uri` may refer to, in order of preference.
    ///
    /// The first is the one that the specification prescribes. The second is the referenced schema with that
    /// name, regardless of any enclosing IDs; an empty name means the schema itself.
    fn candidates(&self, from: usize, uri: &str) -> [Option<usize>; 2] {
        let with_base = |base| self.resources_by_uri.get(&resolve(base, uri)).copied();
        [if uri.is_empty() { Some(from) } else { with_base(&self.resources[from].uri) }, with_base("")]
    }

    fn find(&mut self, mut resource: usize, fragment: &str, referrer: NodeIndex) -> Option<NodeIndex> {
        if !fragment.is_empty() && !fragment.starts_with('/') {
            return self.resources[resource].anchors.get(fragment).copied();
        }
        let mut value = self.resources[resource].value;
        for step in fragment.split('/').skip(1) {
            value = match value {
                Json::Array(items) => items.get(step.parse::<usize>().ok()?),
                _ => value.as_object()?.get(&step.replace("~1", "/").replace("~0", "~")),
            }?;
            if let Some(passed) = self.nodes_by_value.get(&std::ptr::from_ref(value)) {
                resource = self.graph.nodes[*passed].resource;
            }
        }
        self.node(value, resource, Some((referrer, "$ref".to_owned())))
    }

    /// Removes and returns the errors that are reachable from `roots`, nearest first. Unreachable errors are
    /// left out, because other registries accept an invalid definition that nothing uses.
    fn take_mistakes(&mut self, roots: Vec<NodeIndex>) -> Vec<(NodeIndex, Fault)> {
        let mut pending = VecDeque::from(roots);
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        while !self.mistakes.is_empty()
            && let Some(index) = pending.pop_front()
        {
            found.extend(self.mistakes.remove_entry(&index));
            pending.extend(self.graph.nodes[index].children().filter(|child| seen.insert(*child)));
        }
        found
    }

    fn placed(&self, fault: Fault, index: NodeIndex) -> Fault {
        let upwards = std::iter::successors(self.parents.get(&index), |(parent, _)| self.parents.get(parent));
        upwards.fold(fault, |fault, (_, path)| fault.below(path))
    }
}

fn stated_draft(value: &Json) -> Option<Draft> {
    Draft::named(value.as_object()?.text("$schema")?)
}

fn split_fragment(uri: &str) -> (&str, &str) {
    uri.split_once('#').unwrap_or((uri, ""))
}
