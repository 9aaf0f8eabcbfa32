import { h } from './dom.js';
import * as ui from './ui.js';

export default function mount(view) {
  const slot = h('div');
  view.root.append(ui.header('Overview'), ui.card('Health', slot));
  view.load(slot, '/api/status', (status) => status.health);
}
