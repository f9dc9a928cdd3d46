// Optional enhancements: local times, copy buttons, keyboard shortcuts and automatic refresh. The pages work without
// this script. It never inserts text as HTML.
"use strict";

const REFRESH_MS = 10000;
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

function enhance(main) {
  for (const time of all("time", main)) {
    time.title = time.dateTime;
    time.textContent = localTime(new Date(time.dateTime));
  }
  for (const listing of navigator.clipboard ? all("[data-copy]", main) : []) {
    const copy = make("button", { className: "quiet" }, `Copy ${listing.dataset.copy.toLowerCase()}`);
    copy.onclick = () => navigator.clipboard.writeText(listing.textContent).then(() => (copy.textContent = "Copied"));
    listing.after(copy);
  }
}

// Whether the user is interacting with the page, in which case it must not be refreshed.
function isBusy(main) {
  const hasFocus = main !== document.activeElement && main.contains(document.activeElement);
  return hasFocus || main.dataset.typed || main.querySelector("details[open]") || !getSelection().isCollapsed;
}

async function refresh(main) {
  if (isOn("refresh") && !document.hidden && !isBusy(main)) {
    try {
      const response = await fetch(location.href, { headers: { "Klamm-Refresh": "1" } });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      if (!isBusy(main)) {
        main.replaceChildren(...page.querySelector("main").childNodes);
        document.title = page.title;
        enhance(main);
      }
    } catch {
      const text = `The console has not responded since ${localTime(new Date())}, so this page is out of date.`;
      if (!main.querySelector("#old")) main.prepend(make("p", { id: "old", className: "note bad", role: "alert" }, text));
    }
  }
  setTimeout(refresh, REFRESH_MS, main);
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
    toggle("refresh", "Refresh every 10 seconds"),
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
addEventListener("DOMContentLoaded", () => {
  const [main, help] = [document.querySelector("main"), settings()];
  const button = make("button", { className: "quiet", onclick: () => help.showModal() }, "Preferences");
  document.querySelector("header").append(button);
  document.body.append(help);
  listenToKeys(help);
  enhance(main);
  main.oninput = () => (main.dataset.typed = true);
  if ("live" in main.dataset) setTimeout(refresh, REFRESH_MS, main);
});
