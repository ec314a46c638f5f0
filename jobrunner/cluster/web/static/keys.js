// Keyboard shortcuts.

import { html, render } from "./lit-html/lit-html.js";

const KEYS = [
  ["/", "search"], ["j  k", "next, previous row"], ["Enter", "open the row"], ["f", "first failure"], ["u", "up: from an attempt to its job, to all jobs"],
  ["t", "local time or UTC"], ["?", "this help"],
];

export function listen({ go, href, read }) {
  const actions = {
    "/": () => document.querySelector("main input[type=search]")?.focus(),
    j: () => move(1),
    k: () => move(-1),
    f: () => (document.querySelector("[data-failure]") ?? document.querySelector("tr:has(.state.failed) a"))?.click(),
    u: () => { const { job, attempt } = read(); go(href(attempt ? { job } : {})); },
    t: () => go(href({ ...read(), tz: read().tz === "utc" ? "" : "utc" }), { replace: true }),
    "?": help,
  };
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
    if (event.target.closest("input, textarea, select")) {
      if (event.key === "Escape") {
        event.preventDefault(); // The browser would also clear a search field.
        event.target.blur();
      }
      return;
    }
    if (!(event.key in actions)) return;
    event.preventDefault();
    actions[event.key]();
  });
}

function move(step) {
  const links = [...document.querySelectorAll("[data-row]")].map((row) => row.querySelector("a[href]"));
  const current = links.findIndex((link) => link.closest("[data-row]").contains(document.activeElement));
  links[current < 0 ? 0 : Math.min(links.length - 1, Math.max(0, current + step))]?.focus();
}

export function help() {
  const dialog = document.createElement("dialog");
  render(html`<h2>Keyboard shortcuts</h2>
    <dl class="keys">${KEYS.map(([key, action]) => html`<div><dt><kbd>${key}</kbd></dt><dd>${action}</dd></div>`)}</dl>
    <form method="dialog" class="buttons"><button autofocus>Close</button></form>`, dialog);
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
}
