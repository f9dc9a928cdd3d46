// Optional enhancements: local times, copy buttons, keyboard shortcuts, automatic refresh and the live view. The pages
// work without this script. It never inserts text as HTML.
"use strict";

const REFRESH_MS = 3000;
const STALE_MS = 10000;
const FOLLOW_MS = 1000;
const FOLLOWED_ROWS_MAX = 500;
const all = (selector, within = document) => [...within.querySelectorAll(selector)];
const isOn = (name) => localStorage.getItem(name) !== "off";

function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

function applyScheme() {
  document.documentElement.dataset.scheme = localStorage.getItem("scheme") ?? "system";
}

// The result includes the UTC offset, so that it can be pasted into a search form.
function localTime(date) {
  const offsetMs = -date.getTimezoneOffset() * 60000;
  const zone = offsetMs ? (offsetMs < 0 ? "-" : "+") + new Date(Math.abs(offsetMs)).toISOString().slice(11, 16) : "UTC";
  return `${new Date(+date + offsetMs).toISOString().slice(0, 19).replace("T", " ")} ${zone}`;
}

// The pages show local times, so a typed time without an offset is local too. The server would read it as UTC.
function addLocalOffsets(form) {
  for (const field of all("[name=from], [name=at]", form)) {
    const [typed, date, time] = field.value.trim().match(/^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))?$/i) ?? [];
    const moment = new Date(`${date}T${time ?? "00:00"}`);
    if (typed && !isNaN(moment)) field.value = `${date} ${time ?? "00:00"} ${localTime(moment).split(" ")[2]}`;
  }
}

// An automatic request does not keep the session alive.
async function load(url) {
  const response = await fetch(url, { headers: { "Klamm-Refresh": "1" }, signal: AbortSignal.timeout(60000) });
  return [response.status, new DOMParser().parseFromString(await response.text(), "text/html")];
}

function enhance(main) {
  for (const time of all("time", main)) {
    time.title = time.dateTime;
    time.textContent = localTime(new Date(time.dateTime));
  }
  for (const listing of navigator.clipboard ? all("[data-copy]", main) : []) {
    const copy = make("button", { className: "quiet" }, `Copy ${listing.dataset.name.toLowerCase()}`);
    copy.onclick = () => navigator.clipboard.writeText(JSON.parse(listing.dataset.copy)).then(() => (copy.textContent = "Copied"));
    listing.after(copy);
  }
}

// Returns why the page must not be refreshed now.
function obstacle(main) {
  if (!isOn("refresh")) return "refreshing is turned off in the preferences";
  if (main.querySelector("details[open]")) return "a chart's table is open";
  return getSelection().isCollapsed || !getSelection().toString() || document.activeElement.form ? null : "text is selected";
}

// Replaces only the blocks that have changed, so that the others keep their focus and their typed text.
function update(main, blocks) {
  const identity = (element) => element.getAttribute("href") ?? element.textContent;
  const focused = main.contains(document.activeElement) && identity(document.activeElement);
  let next = main.firstElementChild;
  for (const block of blocks) {
    let same = next;
    while (same && same.source !== block.source) same = same.nextElementSibling;
    if (!same) main.insertBefore(block, next);
    while (same && next !== same) (next = next.nextElementSibling).previousElementSibling.remove();
    if (same) next = same.nextElementSibling;
  }
  while (next) {
    const old = next;
    next = next.nextElementSibling;
    old.remove();
  }
  if (focused && !main.contains(document.activeElement)) {
    all("a, summary", main).find((element) => identity(element) === focused)?.focus({ preventScroll: true });
  }
}

function blocksOf(main) {
  for (const block of main.children) block.source = block.outerHTML;
  enhance(main);
  return [...main.children];
}

function keepFresh(main) {
  let refreshedAt = new Date();
  let wasHidden = false;
  const warning = make("p", { id: "old", className: "note bad", role: "alert", hidden: true });
  const check = () => {
    const reason = obstacle(main) ?? (wasHidden ? "its tab was hidden" : "the console does not respond");
    const text = `This page is out of date. It has not been refreshed since ${localTime(refreshedAt)}, because ${reason}.`;
    warning.hidden = new Date() - refreshedAt < STALE_MS;
    if (!warning.hidden && warning.textContent !== text) warning.textContent = text;
  };

  async function refresh() {
    const startedAt = new Date();
    wasHidden ||= document.hidden;
    if (!document.hidden && !obstacle(main)) {
      const [, page] = await load(location.href).catch(() => []);
      wasHidden = false;
      if (page?.querySelector("main") && !obstacle(main)) {
        update(main, blocksOf(page.querySelector("main")));
        document.title = page.title;
        refreshedAt = new Date();
        check();
        // The session has ended.
        if (main.querySelector("[type=password]")) return clearInterval(checks);
      }
    }
    setTimeout(refresh, (document.hidden ? FOLLOW_MS : REFRESH_MS) - (new Date() - startedAt));
  }

  document.querySelector("header").append(warning);
  const checks = setInterval(check, FOLLOW_MS);
  setTimeout(refresh, REFRESH_MS);
}

// Each page of the live view links to the next one. Its rows go on top of those that are already shown.
function follow(main, bar) {
  const view = { next: bar.querySelector("a").href, skipped: +bar.dataset.skipped, isPaused: !!history.state?.isPaused };
  const search = make("span", {});
  const status = make("span", { role: "status" });
  const pause = make("button", {}, "Pause");
  const notes = make("div", {}, ...all(".note", main));
  const showStatus = () => {
    const skipped = view.skipped ? ` ${view.skipped.toLocaleString("en")} records were skipped, because newer ones came too fast or they were deleted.` : "";
    status.textContent = (view.isPaused ? "Paused." : "Following new messages.") + skipped;
    pause.textContent = view.isPaused ? "Resume" : "Pause";
  };
  pause.onclick = () => {
    view.isPaused = !view.isPaused;
    history.replaceState({ isPaused: view.isPaused }, "");
    showStatus();
  };

  function show(page) {
    const nextBar = page.querySelector("[data-follow]");
    const table = page.querySelector("table");
    enhance(page);
    // A warning about records stays until another one replaces it, because its rows stay too.
    if (page.querySelector(".note") || notes.querySelector(".bad, .plain")) notes.replaceChildren(...all(".note", page));
    if (!nextBar) return;
    view.next = new URL(nextBar.querySelector("a").getAttribute("href"), location.href);
    view.skipped += +nextBar.dataset.skipped;
    if (all("a", nextBar)[1]) search.replaceChildren(all("a", nextBar)[1]);
    main.querySelector(".age").replaceWith(page.querySelector(".age"));

    if (table && main.querySelector("tbody")) main.querySelector("tbody").prepend(...all("tbody tr", table));
    else if (table) main.append(table);
    for (const row of all("tbody tr", main).slice(FOLLOWED_ROWS_MAX)) row.remove();
  }

  async function poll() {
    if (!view.isPaused && !document.hidden) {
      const problem = (text) => notes.replaceChildren(make("p", { className: "note bad", role: "alert" }, text));
      const silent = () => problem("The console does not respond, so this page is out of date.");
      const overdue = setTimeout(silent, STALE_MS - FOLLOW_MS);
      const [code, page] = await load(view.next).catch(() => [0, null]);
      clearTimeout(overdue);
      if (code === 401) problem("Your session has ended. Reload the page to log in again.");
      else if (!page?.querySelector("main")) silent();
      else if (!view.isPaused) show(page);
      view.isPaused ||= code >= 400 && code < 500;
      showStatus();
    }
    setTimeout(poll, FOLLOW_MS);
  }

  bar.replaceChildren(pause, status, search);
  bar.after(notes);
  showStatus();
  setTimeout(poll, FOLLOW_MS);
}

function settings() {
  const scheme = make("select", { id: "scheme" }, ...["system", "light", "dark"].map((name) => new Option(name)));
  scheme.value = document.documentElement.dataset.scheme;
  scheme.onchange = () => {
    localStorage.setItem("scheme", scheme.value);
    applyScheme();
  };
  const toggle = (name, text) => {
    const onchange = (event) => localStorage.setItem(name, event.target.checked ? "on" : "off");
    return make("label", { className: "check" }, make("input", { type: "checkbox", checked: isOn(name), onchange }), text);
  };
  const sections = all("[data-key]").map((link) => [`g ${link.dataset.key}`, link.textContent]);
  const keys = [["/", "Focus the first field"], ["j k", "Next and previous row"], ...sections, ["?", "Show this help"]];
  return make(
    "dialog",
    { ariaLabel: "Preferences and keyboard shortcuts" },
    make("h2", {}, "Preferences and keyboard shortcuts"),
    make("p", { className: "field" }, make("label", { htmlFor: "scheme" }, "Colour scheme"), scheme),
    toggle("refresh", "Refresh automatically"),
    toggle("keys", "Enable keyboard shortcuts"),
    ...keys.map(([key, text]) => make("div", {}, make("kbd", {}, key), text)),
    make("form", { method: "dialog" }, make("p", {}, make("button", {}, "Close"))),
  );
}

function listenToKeys(help) {
  let isAfterG = false;
  const step = (by) => {
    const rows = all("tbody tr:has(a)");
    rows[Math.max(0, rows.indexOf(document.activeElement.closest("tr")) + by)]?.querySelector("a").focus();
  };
  const keys = { "/": () => all("main .field input")[0]?.focus(), j: () => step(1), k: () => step(-1), "?": () => help.showModal() };
  addEventListener("keydown", (event) => {
    if (!isOn("keys") || event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, select, dialog")) return;
    const section = isAfterG && all("[data-key]").find((link) => link.dataset.key === event.key);
    isAfterG = !isAfterG && event.key === "g";
    if (section) section.click();
    else if (event.key in keys) {
      event.preventDefault();
      keys[event.key]();
    }
  });
}

applyScheme();
// After going back, sending a form again is deliberate.
addEventListener("pageshow", () => all("[name=once]").forEach((field) => (field.value += Math.random())));
addEventListener("DOMContentLoaded", () => {
  const [main, help] = [document.querySelector("main"), settings()];
  const button = make("button", { className: "quiet", onclick: () => help.showModal() }, "Preferences");
  document.querySelector("header").append(button);
  document.body.append(help);
  listenToKeys(help);
  blocksOf(main);
  // The style sheet hides the preview of an edited form.
  main.oninput = (event) => event.target.form?.toggleAttribute("data-edited", true);
  main.onsubmit = (event) => {
    if (event.submitter?.name !== "shown") addLocalOffsets(event.target);
  };
  for (const bar of all("[data-follow]")) follow(main, bar);
  if ("live" in main.dataset) keepFresh(main);
});
