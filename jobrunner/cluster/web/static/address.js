// Routing. The URL holds the whole view state, so links can be shared.
//
//   ?job=J                     a job; from, to: the timeline's range in seconds
//   ?job=J&attempt=map/0/3     an attempt; without a number, the task's last attempt
//   ?view=cluster, ?view=locks
//   nothing                    the job list; state, find: filters
//
// tz=utc shows times in UTC.

export function read() {
  const query = new URLSearchParams(location.search);
  return Object.fromEntries(query);
}

export function href(route) {
  const { tz } = read();
  const parameters = Object.entries({ tz, ...route }).filter(([, value]) => value !== undefined && value !== "");
  return "?" + new URLSearchParams(parameters).toString().replaceAll("%2F", "/");
}

// Navigate to a URL. With `replace`, no browser history entry is added.
export function go(address, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  dispatchEvent(new Event("popstate"));
}
