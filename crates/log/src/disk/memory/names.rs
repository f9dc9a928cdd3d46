//! The directory tree in two versions: the one that lookups see and the one that is on the device.
//!
//! A change to a directory entry is durable once a directory that it touches has been synced. Pending changes
//! reach the device in order within each directory, as on journaling file systems (ext4, XFS), but
//! independently across directories. A rename is atomic. Files and directories exist independently of their
//! entries, so losing a directory's entry also loses everything written below it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path};
use std::sync::{Arc, Mutex};

use klamm_util::ordered::CollectOrdered;
use klamm_util::random::Rng;
use klamm_util::sync::Poison;

use super::content::Content;

pub(super) type File = Arc<Mutex<Content>>;
type DirId = u64;
/// A directory entry, identified by its directory and its name.
type EntryKey = (DirId, String);

const ROOT: DirId = 0;

#[derive(Clone)]
pub(super) enum Node {
    File(File),
    Dir(DirId),
}

type Tree = BTreeMap<DirId, BTreeMap<String, Node>>;

#[derive(Default)]
pub(super) struct Namespace {
    live: Tree,
    durable: Tree,
    pending: Vec<NameChange>,
    last_dir_id: DirId,
    /// Whether a name also finds an entry that differs from it only in case.
    pub(super) ignores_case: bool,
}

#[derive(Clone)]
struct NameChange {
    from: Option<EntryKey>,
    to: Option<(EntryKey, Node)>,
}

impl NameChange {
    fn entry_keys(&self) -> impl Iterator<Item = &EntryKey> {
        self.from.iter().chain(self.to.iter().map(|(entry_key, _)| entry_key))
    }

    fn apply(&self, tree: &mut Tree) {
        if let Some((dir, name)) = &self.from
            && let Some(entries) = tree.get_mut(dir)
        {
            entries.remove(name);
        }
        if let Some(((dir, name), node)) = &self.to {
            tree.entry(*dir).or_default().insert(name.clone(), node.clone());
        }
    }
}

impl Namespace {
    pub(super) fn find(&self, path: &Path) -> Option<Node> {
        let mut node = Node::Dir(ROOT);
        for part in parts(path) {
            let Node::Dir(dir) = node else { return None };
            node = self.live.get(&dir)?.get(self.stored_name(dir, part))?.clone();
        }
        Some(node)
    }

    pub(super) fn file(&self, path: &Path) -> Option<File> {
        match self.find(path)? {
            Node::File(file) => Some(file),
            Node::Dir(_) => None,
        }
    }

    /// Returns the entries of a directory, sorted by name.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<(String, Node)>> {
        let dir = self.dir(path)?;
        let entries = self.live.get(&dir).into_iter().flatten();
        Ok(entries.map(|(name, node)| (name.clone(), node.clone())).collect())
    }

    pub(super) fn create_file(&mut self, path: &Path, content: Content) -> io::Result<File> {
        let entry_key = self.entry_key(path)?;
        let file = Arc::new(Mutex::new(content));
        self.record_change(None, Some((entry_key, Node::File(Arc::clone(&file)))));
        Ok(file)
    }

    pub(super) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        let entry_key = self.entry_key(path)?;
        self.last_dir_id += 1;
        let id = self.last_dir_id;
        self.live.entry(id).or_default();
        self.record_change(None, Some((entry_key, Node::Dir(id))));
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let node = self.find(from).ok_or(io::ErrorKind::NotFound)?;
        let from = self.entry_key(from)?;
        let target = self.entry_key(to)?;
        match (&node, self.find(to)) {
            (Node::Dir(_), Some(_)) | (Node::File(_), Some(Node::Dir(_))) => {
                Err(io::ErrorKind::AlreadyExists.into())
            }
            _ => {
                self.record_change(Some(from), Some((target, node)));
                Ok(())
            }
        }
    }

    pub(super) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.file(path).ok_or(io::ErrorKind::NotFound)?;
        let entry_key = self.entry_key(path)?;
        self.record_change(Some(entry_key), None);
        Ok(())
    }

    pub(super) fn remove_dir_all(&mut self, path: &Path) -> io::Result<()> {
        for (name, node) in self.list(path)? {
            let child = path.join(name);
            match node {
                Node::File(_) => self.remove_file(&child)?,
                Node::Dir(_) => self.remove_dir_all(&child)?,
            }
        }
        let entry_key = self.entry_key(path)?;
        self.record_change(Some(entry_key), None);
        Ok(())
    }

    /// Makes the changes to a directory's entries durable, together with the earlier changes that they depend
    /// on.
    pub(super) fn sync(&mut self, path: &Path) -> io::Result<()> {
        let dir = self.dir(path)?;
        for change in self.take_touching(|touched| touched == dir) {
            change.apply(&mut self.durable);
        }
        Ok(())
    }

    /// Simulates a failed directory sync. The directory's pending changes never reach the device.
    pub(super) fn fail_sync(&mut self, path: &Path) -> io::Result<()> {
        let dir = self.dir(path)?;
        drop(self.take_touching(|touched| touched == dir));
        Ok(())
    }

    /// Makes every directory entry and every byte below a directory durable.
    pub(super) fn sync_all(&mut self, path: &Path) {
        for change in self.take_below(path) {
            change.apply(&mut self.durable);
        }
        self.each_named_file(path, Content::sync);
    }

    /// Simulates a failed file system sync. The unflushed bytes below the directory never reach the device.
    pub(super) fn fail_sync_all(&mut self, path: &Path) {
        self.each_named_file(path, Content::fail_sync);
    }

    fn take_below(&mut self, path: &Path) -> Vec<NameChange> {
        let Ok(dir) = self.dir(path) else { return Vec::new() };
        let below = reachable(&self.live, dir);
        self.take_touching(|dir| below.contains_key(&dir))
    }

    fn each_named_file(&self, path: &Path, mut action: impl FnMut(&mut Content)) {
        let Ok(dir) = self.dir(path) else { return };
        for tree in [&self.live, &self.durable] {
            each_file(tree, dir, &mut |file| action(&mut file.lock().unpoisoned()));
        }
    }

    pub(super) fn used_bytes(&self, path: &Path) -> u64 {
        let mut bytes = 0;
        if let Ok(dir) = self.dir(path) {
            each_file(&self.live, dir, &mut |file| bytes += used_bytes(file));
        }
        bytes
    }

    /// Returns the same tree with copies of the files, in the same state of durability.
    pub(super) fn fork(&self) -> Self {
        let mut copies = FileCopier::new(|content: &Content| content.clone());
        Self {
            live: copies.tree(&self.live),
            durable: copies.tree(&self.durable),
            pending: self.pending.iter().map(|change| copies.change(change)).collect(),
            ..*self
        }
    }

    /// Returns a tree that a restart could find after a power cut.
    pub(super) fn after_power_cut(&self, rng: &mut Rng) -> Self {
        let mut tree = self.durable.clone();
        let mut dirs: BTreeMap<DirId, usize> = BTreeMap::new();
        for (dir, _) in self.pending.iter().flat_map(NameChange::entry_keys) {
            *dirs.entry(*dir).or_default() += 1;
        }

        // Choose how many pending changes each directory keeps, with a bias towards all or none.
        for keep_count in dirs.values_mut() {
            *keep_count = match rng.below(4) {
                0 => 0,
                1 => *keep_count,
                _ => rng.below(*keep_count as u64 + 1) as usize,
            };
        }

        for change in &self.pending {
            let touched: BTreeSet<DirId> = change.entry_keys().map(|(dir, _)| *dir).collect_ordered();
            if touched.iter().all(|dir| dirs[dir] > 0) {
                change.apply(&mut tree);
                for (dir, _) in change.entry_keys() {
                    let remaining = dirs.get_mut(dir).expect("every touched directory was counted");
                    *remaining = remaining.saturating_sub(1);
                }
            } else {
                for dir in touched {
                    dirs.insert(dir, 0);
                }
            }
        }

        let mut copies = FileCopier::new(|content: &Content| Content::durable(content.after_power_cut(rng)));
        let live = copies.tree(&reachable(&tree, ROOT));
        Self { durable: live.clone(), live, pending: Vec::new(), ..*self }
    }

    fn record_change(&mut self, from: Option<EntryKey>, to: Option<(EntryKey, Node)>) {
        let change = NameChange { from, to };
        change.apply(&mut self.live);
        self.pending.push(change);
    }

    /// Removes and returns the pending changes in the selected directories, together with the earlier changes
    /// that they depend on.
    fn take_touching(&mut self, is_selected: impl Fn(DirId) -> bool) -> Vec<NameChange> {
        let mut needed: BTreeSet<EntryKey> = BTreeSet::new();
        let mut is_taken = vec![false; self.pending.len()];
        for (index, change) in self.pending.iter().enumerate().rev() {
            if change.entry_keys().any(|entry_key| is_selected(entry_key.0) || needed.contains(entry_key)) {
                is_taken[index] = true;
                needed.extend(change.entry_keys().cloned());
            }
        }
        let pending = std::mem::take(&mut self.pending);
        let (taken, kept): (Vec<_>, Vec<_>) =
            pending.into_iter().zip(is_taken).partition(|(_, taken)| *taken);
        self.pending = kept.into_iter().map(|(change, _)| change).collect();
        taken.into_iter().map(|(change, _)| change).collect()
    }

    fn dir(&self, path: &Path) -> io::Result<DirId> {
        match self.find(path) {
            Some(Node::Dir(dir)) => Ok(dir),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn entry_key(&self, path: &Path) -> io::Result<EntryKey> {
        let name = parts(path).last().ok_or(io::ErrorKind::InvalidInput)?;
        let dir = self.dir(path.parent().unwrap_or(Path::new("")))?;
        Ok((dir, self.stored_name(dir, name).to_owned()))
    }

    /// Returns `name` as the directory spells it, or unchanged if it has no such entry.
    fn stored_name<'a>(&'a self, dir: DirId, name: &'a str) -> &'a str {
        if !self.ignores_case {
            return name;
        }
        let mut stored = self.live.get(&dir).into_iter().flat_map(BTreeMap::keys);
        stored.find(|stored| stored.eq_ignore_ascii_case(name)).map_or(name, String::as_str)
    }
}

/// Copies each file once, even if it has several names.
struct FileCopier<F> {
    copy: F,
    copies: BTreeMap<usize, File>,
}

impl<F: FnMut(&Content) -> Content> FileCopier<F> {
    fn new(copy: F) -> Self {
        Self { copy, copies: BTreeMap::new() }
    }

    fn node(&mut self, node: &Node) -> Node {
        let Node::File(file) = node else { return node.clone() };
        if let Some(existing) = self.copies.get(&Arc::as_ptr(file).addr()) {
            return Node::File(Arc::clone(existing));
        }
        let copied = (self.copy)(&file.lock().unpoisoned());
        let copied = Arc::new(Mutex::new(copied));
        self.copies.insert(Arc::as_ptr(file).addr(), Arc::clone(&copied));
        Node::File(copied)
    }

    fn change(&mut self, change: &NameChange) -> NameChange {
        let to = change.to.as_ref().map(|(entry_key, node)| (entry_key.clone(), self.node(node)));
        NameChange { from: change.from.clone(), to }
    }

    fn tree(&mut self, tree: &Tree) -> Tree {
        let mut copied = Tree::new();
        for (dir, entries) in tree {
            let entries =
                entries.iter().map(|(name, node)| (name.clone(), self.node(node))).collect_ordered();
            copied.insert(*dir, entries);
        }
        copied
    }
}

fn reachable(tree: &Tree, from: DirId) -> Tree {
    let mut subtree = Tree::new();
    let mut to_visit = vec![from];
    while let Some(dir) = to_visit.pop() {
        let entries = tree.get(&dir).cloned().unwrap_or_default();
        to_visit.extend(entries.values().filter_map(|node| match node {
            Node::Dir(dir) => Some(*dir),
            Node::File(_) => None,
        }));
        subtree.insert(dir, entries);
    }
    subtree
}

fn each_file(tree: &Tree, dir: DirId, visit: &mut impl FnMut(&File)) {
    for node in tree.get(&dir).into_iter().flat_map(|entries| entries.values()) {
        match node {
            Node::File(file) => visit(file),
            Node::Dir(dir) => each_file(tree, *dir, visit),
        }
    }
}

pub(super) fn file_len(file: &File) -> u64 {
    file.lock().unpoisoned().bytes().len() as u64
}

/// Returns the disk space that a file takes, which includes what is allocated beyond its end.
pub(super) fn used_bytes(file: &File) -> u64 {
    let content = file.lock().unpoisoned();
    content.allocated_end.max(content.bytes().len() as u64)
}

fn parts(path: &Path) -> impl Iterator<Item = &str> {
    path.components().filter_map(|part| match part {
        Component::Normal(name) => name.to_str(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_synced_file(names: &mut Namespace, path: &str, byte: u8) {
        let file = names.create_file(Path::new(path), Content::default()).unwrap();
        let mut content = file.lock().unpoisoned();
        content.write(0, vec![byte]);
        content.sync();
    }

    fn power_cut_outcomes(names: &Namespace) -> BTreeSet<Vec<String>> {
        let listed = |names: &Namespace| {
            let mut paths = Vec::new();
            let mut visit = vec!["/".to_owned()];
            while let Some(path) = visit.pop() {
                for (name, node) in names.list(Path::new(&path)).unwrap() {
                    let child = format!("{path}{name}");
                    match node {
                        Node::Dir(_) => visit.push(format!("{child}/")),
                        Node::File(_) => paths.push(child),
                    }
                }
            }
            paths.sort();
            paths
        };
        (0..200).map(|seed| listed(&names.after_power_cut(&mut Rng::new(seed)))).collect()
    }

    fn list(names: &[&[&str]]) -> BTreeSet<Vec<String>> {
        names.iter().map(|names| names.iter().map(|name| (*name).to_owned()).collect()).collect()
    }

    #[test]
    fn entry_is_durable_only_after_its_directory_is_synced() {
        let mut names = Namespace::default();
        names.create_dir(Path::new("/d")).unwrap();
        create_synced_file(&mut names, "/d/a", 1);
        names.sync(Path::new("/d")).unwrap();
        assert_eq!(
            power_cut_outcomes(&names),
            list(&[&[], &["/d/a"]]),
            "the directory's own entry is not durable yet"
        );
        names.sync(Path::new("/")).unwrap();
        assert_eq!(power_cut_outcomes(&names), list(&[&["/d/a"]]));
        names.remove_file(Path::new("/d/a")).unwrap();
        create_synced_file(&mut names, "/d/b", 1);
        assert_eq!(power_cut_outcomes(&names), list(&[&[], &["/d/a"], &["/d/b"]]));
    }

    #[test]
    fn directory_rename_is_atomic_and_moves_its_contents() {
        let mut names = Namespace::default();
        names.create_dir(Path::new("/d")).unwrap();
        names.sync(Path::new("/")).unwrap();
        create_synced_file(&mut names, "/d/a", 1);
        names.sync(Path::new("/d")).unwrap();
        names.rename(Path::new("/d"), Path::new("/e")).unwrap();
        create_synced_file(&mut names, "/e/b", 1);
        let expected: &[&[&str]] = &[&["/d/a"], &["/d/a", "/d/b"], &["/e/a"], &["/e/a", "/e/b"]];
        assert_eq!(power_cut_outcomes(&names), list(expected));
        names.sync(Path::new("/e")).unwrap();
        names.sync(Path::new("/")).unwrap();
        assert_eq!(power_cut_outcomes(&names), list(&[&["/e/a", "/e/b"]]));
    }

    #[test]
    fn file_system_sync_makes_everything_durable() {
        let mut names = Namespace::default();
        names.create_dir(Path::new("/d")).unwrap();
        let file = names.create_file(Path::new("/d/a"), Content::default()).unwrap();
        file.lock().unpoisoned().write(0, vec![7]);
        names.sync_all(Path::new("/"));
        assert_eq!(power_cut_outcomes(&names), list(&[&["/d/a"]]));
        assert_eq!(file.lock().unpoisoned().after_power_cut(&mut Rng::new(1)), [7]);
    }

    #[test]
    fn file_system_sync_does_not_affect_other_file_systems() {
        let mut names = Namespace::default();
        for dir in ["/d", "/e"] {
            names.create_dir(Path::new(dir)).unwrap();
        }
        names.sync(Path::new("/")).unwrap();
        create_synced_file(&mut names, "/d/a", 1);
        create_synced_file(&mut names, "/e/a", 1);
        names.sync_all(Path::new("/d"));
        assert_eq!(power_cut_outcomes(&names), list(&[&["/d/a"], &["/d/a", "/e/a"]]));
    }

    #[test]
    fn failed_directory_sync_loses_the_pending_entries() {
        let mut names = Namespace::default();
        create_synced_file(&mut names, "/a", 1);
        names.fail_sync(Path::new("/")).unwrap();
        names.sync(Path::new("/")).unwrap();
        assert!(names.file(Path::new("/a")).is_some());
        assert_eq!(power_cut_outcomes(&names), list(&[&[]]));
    }
}
