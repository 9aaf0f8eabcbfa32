// Requests to the console's JSON routes. auth.go explains the session secret.

import { setClock } from './format.js';

// The response that redeems a token carries the secret. Other tabs and reloads find it in storage.
const delivered = document.querySelector('meta[name=session]');
if (delivered.content) saved('session', delivered.content);
const fallback = delivered.content;
delivered.remove();

// saved reads or writes a setting. Browsers throw an error if their storage is disabled.
export function saved(name, value) {
  try {
    if (value !== undefined) localStorage.setItem(name, value);
    return localStorage.getItem(name);
  } catch {
    return null;
  }
}

// url appends the parameters that are not empty to a path.
export function url(path, params = {}) {
  const query = new URLSearchParams(Object.entries(params)
    .filter(([, v]) => v != null && v !== '' && v !== false));
  return query.size ? `${path}?${query}` : path;
}

// Errors have a message and a kind: offline, or one of those in api.go.
const failure = ({ error, kind }) => Object.assign(new Error(error), { kind });

// request is fetch with the session secret. It throws unless the response is a success.
export async function request(path, options = {}) {
  const headers = { ...options.headers, Authorization: `Bearer ${saved('session') ?? fallback}` };
  const response = await fetch(path, { ...options, headers }).catch((error) => {
    if (options.signal?.aborted) throw error;
    throw failure({
      error: 'the console has stopped: run the command again, and open the URL that it prints',
      kind: 'offline',
    });
  });
  if (response.ok) return response;
  throw failure(await response.json().catch(() => ({ error: response.statusText, kind: 'error' })));
}

// The clock is read again and again, because the browser measures no time while its machine sleeps.
const clockMillis = 10000;
const readClock = () => request('/api/clock').then((response) => response.json())
  .then((clock) => setClock(clock.now_millis, clock.skew_millis), () => {}); // other requests report errors
const clockRead = readClock();
setInterval(() => document.hidden || readClock(), clockMillis);
document.addEventListener('visibilitychange', () => document.hidden || readClock());

// get waits for the first reading of the clock, so that no page draws an age without it.
export async function get(path, signal) {
  const [response] = await Promise.all([request(path, { signal }), clockRead]);
  return response.json();
}

export async function post(path, body = {}) {
  const headers = { 'Content-Type': 'application/json' };
  return (await request(path, { method: 'POST', headers, body: JSON.stringify(body) })).json();
}

// stream calls onValue for each line from a route of HandleStream, and returns when the stream
// ends. Browsers open only six connections to a server, so abort streams while the tab is hidden.
export async function stream(path, onValue, signal) {
  const response = await request(path, { signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; ;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = value.split('\n');
    lines[0] = rest + lines[0];
    rest = lines.pop();
    for (const item of lines.map((line) => JSON.parse(line))) {
      if (item.stream_error) throw failure(item.stream_error);
      onValue(item);
    }
  }
}

// A request that takes longer than this makes the data on the page count as stale.
const slowMillis = 4000;

// poll fetches path, a string or a function that returns one, until signal aborts. It waits `every`
// milliseconds after each response, or forever if that is 0, and pauses while the tab is hidden.
// It returns a function that fetches at once, abandoning any request in flight.
export function poll(path, { every, signal, onData, onError }) {
  let timer;
  let current;
  let due = false;
  const stop = () => {
    clearTimeout(timer);
    current?.abort();
  };
  async function refresh() {
    stop();
    if (signal?.aborted) return;
    const mine = (current = new AbortController());
    const slow = failure({ error: 'the cluster is slow to respond', kind: 'slow' });
    timer = setTimeout(onError, slowMillis, slow);
    due = false;
    const result = await get(typeof path === 'function' ? path() : path, mine.signal)
      .then((data) => ({ data }), (error) => ({ error }));
    if (mine.signal.aborted) return;
    clearTimeout(timer);
    if (every) timer = setTimeout(() => (document.hidden ? (due = true) : refresh()), every);
    if (result.error) onError(result.error);
    else onData(result.data);
  }
  document.addEventListener('visibilitychange', () => due && refresh(), { signal });
  signal?.addEventListener('abort', stop);
  refresh();
  return refresh;
}
