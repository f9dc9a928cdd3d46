// A Kafka-compatible cluster with a schema registry, for tests. It is a thin wrapper of `klamm test-cluster`.
"use strict";

const { spawn } = require("node:child_process");
const { existsSync } = require("node:fs");
const { join } = require("node:path");
const { createInterface } = require("node:readline");

/** @import { Socket } from "node:net" */
/** @import { Cluster, ClusterOptions } from "./index.d.ts" */
/** @typedef {Pick<Cluster, "bootstrap" | "registry" | "console" | "directory">} Addresses */

class KlammError extends Error {
  name = "KlammError";
}

/** The process of `klamm test-cluster`. It keeps Node.js running only while something waits for it. */
class Supervisor {
  #child;
  #lines;
  #exit;
  #waitingCount = 0;
  #silence = "klamm test-cluster has not replied; see its standard error, and check KLAMM_BIN";

  /** @param {string[]} options */
  constructor(options) {
    const binary = findBinary();
    // In its own session, the cluster survives Ctrl-C until the tests have cleaned up.
    this.#child = spawn(binary, ["test-cluster", ...options], { stdio: ["pipe", "pipe", "inherit"], detached: true });
    this.#child.on("error", (error) => {
      this.#silence = `cannot run ${binary}: ${error.message}`;
    });
    // If the process has ended, the missing reply reports that.
    this.#child.stdin?.on("error", () => {});

    this.#exit = new Promise((resolve) => this.#child.on("close", resolve));
    this.#lines = createInterface({ input: this.#child.stdout })[Symbol.asyncIterator]();
  }

  /** @returns {Promise<unknown>} */
  async reply() {
    const silence = this.#exit.then(() => ({ value: "" }));
    const { value: line } = await this.#wait(Promise.race([this.#lines.next(), silence]));
    if (!line?.startsWith("{")) throw new KlammError(this.#silence);
    this.#silence = "the cluster has ended";

    const reply = JSON.parse(line);
    if (reply.error) throw new KlammError(reply.error);
    return reply;
  }

  /**
   * @param {string} verb
   * @param {number} node
   */
  async request(verb, node) {
    this.#child.stdin.write(`${verb} ${Number(node)}\n`);
    await this.reply();
  }

  async close() {
    if (this.#child.pid) this.#child.kill();
    await this.#wait(this.#exit);
  }

  /**
   * @template T
   * @param {Promise<T>} event
   */
  async #wait(event) {
    const handles = [this.#child, /** @type {Socket} */ (this.#child.stdout)];
    if (this.#waitingCount++ === 0) handles.forEach((handle) => handle.ref());
    try {
      return await event;
    } finally {
      if (--this.#waitingCount === 0) handles.forEach((handle) => handle.unref());
    }
  }
}

function findBinary() {
  const platform = `${process.platform}-${process.arch}`;
  const binary = process.env.KLAMM_BIN || join(__dirname, "bin", platform, "klamm");
  // A name without a slash is looked up on the PATH.
  if (/[/\\]/.test(binary) && !existsSync(binary)) {
    throw new KlammError(`cannot run ${binary}; install the package for ${platform}, or set KLAMM_BIN`);
  }
  return binary;
}

/** @param {ClusterOptions} options */
function commandLine({ nodes = 1, topics = [], settings = {}, ports = [], secure = false, apply, ...unknown }) {
  const [misspelt] = Object.keys(unknown);
  if (misspelt) {
    throw new KlammError(`${misspelt} is not an option; use nodes, topics, settings, ports, secure or apply`);
  }

  const given = typeof topics === "string" ? [topics] : topics;
  const entries = Symbol.iterator in given ? [...given] : Object.entries(given);
  return [
    `--nodes=${nodes}`,
    ...entries.map((topic) => `--topic=${[topic].flat().join(":")}`),
    ...Object.entries(settings).map(([key, value]) => `--set=${key}=${value}`),
    ...ports.map((port) => `--port=${port}`),
    ...(secure ? ["--secure"] : []),
    ...(apply ? [`--apply=${apply}`] : []),
  ];
}

/** @type {typeof import("./index.d.ts").startCluster} */
async function startCluster(options = {}) {
  if (typeof options !== "object") throw new KlammError("the options must be an object, such as { nodes: 3 }");
  const supervisor = new Supervisor(commandLine(options));
  const close = () => supervisor.close();
  const ready = supervisor.reply().catch(async (error) => {
    await close();
    throw error;
  });

  const addresses = /** @type {Addresses} */ (await ready);
  return {
    ...addresses,
    brokers: addresses.bootstrap.split(","),
    stop: (node) => supervisor.request("stop", node),
    kill: (node) => supervisor.request("kill", node),
    start: (node) => supervisor.request("start", node),
    pause: (node) => supervisor.request("pause", node),
    resume: (node) => supervisor.request("resume", node),
    close,
    // Jest's sandbox lacks the symbol's name.
    [Symbol.asyncDispose ?? Symbol.for("nodejs.asyncDispose")]: close,
  };
}

module.exports = { KlammError, startCluster };
