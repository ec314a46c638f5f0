// Components shared by several views.

import { html, nothing, render, svg } from "./lit-html/lit-html.js";
import { clock, fullTime, when } from "./format.js";
import { recordPlace } from "./words.js";

const SIGNS = {
  queued: svg`<circle cx="6" cy="6" r="4.5" stroke-dasharray="2 2"/>`,
  running: svg`<circle cx="6" cy="6" r="3" fill="currentColor"/><circle cx="6" cy="6" r="5" opacity=".45"/>`,
  committed: svg`<path d="M2 6.5 5 9.5 10.5 3"/>`,
  failed: svg`<path d="M2.5 2.5l7 7M9.5 2.5l-7 7"/>`,
  killed: svg`<circle cx="6" cy="6" r="4.5"/><path d="M3 9l6-6"/>`,
};
SIGNS.committing = SIGNS.running;
SIGNS.done = SIGNS.committed;

export const sign = (state) =>
  html`<svg class="sign" viewBox="0 0 12 12" aria-hidden="true">${SIGNS[state] ?? SIGNS.killed}</svg>`;

// A state badge: icon, label and colour.
export const stateMark = (state) => html`<span class="state ${state}">${sign(state)}${state}</span>`;

export const time = (text, format = when) =>
  text ? html`<time datetime=${text} title=${fullTime(Date.parse(text))}>${format(Date.parse(text))}</time>` : nothing;

export const clockTime = (text) => time(text, clock);

export const bar = (done, tasks, running = 0) => html`
  <svg class="bar" preserveAspectRatio="none" viewBox="0 0 ${Math.max(1, tasks)} 1" aria-hidden="true">
    <rect class="done" width=${done} height="1"/><rect class="busy" x=${done} width=${running} height="1"/>
  </svg>`;

export const section = (title, body, note = nothing) => html`
  <section><h2>${title}${note === nothing ? nothing : html` <small>${note}</small>`}</h2>${body}</section>`;

// A definition list. Rows without a value are omitted.
export const facts = (rows) => html`<dl class="facts">${rows.filter(([, value]) => value).map(
  ([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

// The record that an attempt failed on, and its place. `failure` is a job's error or an attempt.
export const failedRecord = ({ record, input }) => (record || input) && html`
  ${record ? html`<code class="record">${record}</code>` : nothing}${input ? html`<span>${recordPlace(input)}</span>` : nothing}`;

// The command that replays an attempt, or null: the steps of a commit run no user code.
export function replayCommand(job, attempt, rerun) {
  if (!rerun || !job.stages.some((stage) => stage.name === attempt?.split("/")[1])) return null;
  return command(`jobrunner replay ${attempt} --pdb ${rerun.cluster_options}`.trim());
}

export const copyable = (text, label = "Copy") => html`
  <button class="quiet" type="button" @click=${(event) => copy(text, event.currentTarget)}>${label}</button>`;

export const command = (text) => html`
  <span class="command"><code>${text}</code>${copyable(text)}</span>`;

async function copy(text, button) {
  try {
    await navigator.clipboard.writeText(text);
  } catch { // The Clipboard API requires TLS or localhost.
    const field = document.createElement("textarea");
    field.value = text;
    document.body.append(field);
    field.select();
    document.execCommand("copy");
    field.remove();
  }
  button.dataset.done = "Copied";
  setTimeout(() => delete button.dataset.done, 1500);
}

// Ask for confirmation, and call `action(reason)`. The dialog stays open until that succeeds, and shows its error.
// `reason` is "optional", "required" or "none".
export function confirm(question, button, action, { reason = "optional" } = {}) {
  const dialog = document.createElement("dialog");
  const submit = async (event) => {
    event.preventDefault();
    draw({ isBusy: true });
    try {
      await action(dialog.querySelector("input")?.value.trim());
      dialog.close();
    } catch (error) {
      if (!dialog.open) throw error; // The page shows it instead.
      draw({ error });
    }
  };
  const draw = ({ isBusy, error }) => render(html`<form @submit=${submit}>
    <h2>${question}</h2>
    ${reason === "none" ? nothing : html`<label>Reason (${reason}, recorded in the history)
      <input name="reason" maxlength="200" autocomplete="off" autofocus ?required=${reason === "required"} pattern=".*\\S.*"></label>`}
    ${error ? html`<p class="bad" role="alert">${error.message}</p>` : nothing}
    <p class="buttons">
      <button type="button" @click=${() => dialog.close()}>${isBusy ? "Close" : "Cancel"}</button>
      <button class="danger" ?disabled=${isBusy}>${button}</button>
    </p></form>`, dialog);
  draw({});
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
}
