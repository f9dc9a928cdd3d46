//! The shell and the basic commands of the drop-in image: Debian's statically linked builds of bash and BusyBox.

use super::debian;
use super::tree::Tree;
use anyhow::{Context, Result, ensure};
use std::process::Command;

const PACKAGES: [&str; 2] = ["bash-static", "busybox-static"];
const BASH: &str = "/bin/bash-static";
const BUSYBOX: &str = "/bin/busybox";

pub fn is_installed() -> bool {
    PACKAGES.into_iter().all(debian::is_installed)
}

pub fn add_to(tree: &mut Tree) -> Result<()> {
    let list = Command::new(BUSYBOX).arg("--list").output().context("cannot run busybox")?;
    ensure!(list.status.success(), "busybox --list failed");
    for applet in String::from_utf8_lossy(&list.stdout).lines() {
        tree.link(&format!("usr/bin/{applet}"), "busybox");
    }

    tree.link("bin", "usr/bin");
    tree.link("sbin", "usr/sbin");
    tree.file("usr/bin/busybox", 0o755, debian::read(BUSYBOX)?);
    tree.file("usr/bin/bash", 0o755, debian::read(BASH)?);
    // Unlike BusyBox's shell, bash has /dev/tcp, and passes on variables such as …_SCRAM-SHA-512_….
    tree.link("usr/bin/sh", "bash");

    PACKAGES.into_iter().try_for_each(|package| debian::add_notices(tree, package))
}
