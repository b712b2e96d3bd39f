/**
 * The windows that a client has read, so that a node sends only what is new (`docs/api/windows.md`).
 *
 * Apps and SDKs change the messages that they get, so each window is a copy. The copies share their
 * strings, which makes them faster than a JSON parser.
 */

/** What a runtime needs for a value besides its text. */
const VALUE_BYTES = 32;

/** A window as a node sent it. It is immutable, so concurrent calls can patch it. */
export interface Held {
  base: string;
  members: Record<string, any>;
  bytes: number;
}

const NOTHING: Held = { base: "none", members: {}, bytes: 0 };

/** The newest window of each key, up to `bytesMax` in all. A key is a context's id and a query. */
export class WindowCache {
  bytes = 0;
  private readonly windows = new Map<string, Held>();

  constructor(private readonly bytesMax: number) {
    if (!(bytesMax >= 0)) {
      throw new TypeError("windowCacheBytes must be positive, or 0 for no cache.");
    }
  }

  /** The window that a request names as its base; undefined if the cache is off. */
  get(key: string): Held | undefined {
    return this.bytesMax ? (this.windows.get(key) ?? NOTHING) : undefined;
  }

  /** The whole window from `held` and the response to its base. The caller owns it. */
  complete(key: string, held: Held | undefined, patch: any): any {
    if (!held || !patch.base) return patch;
    const { base, keep, ...members } = patch;
    for (const [name, count] of Object.entries(keep)) {
      const old = held.members[name];
      members[name] = count === true ? old : old.slice(0, count).concat(members[name]);
    }
    const size = { bytes: 0 };
    const window = copy(members, size);
    this.put(key, { base, members, bytes: size.bytes });
    return window;
  }

  /** Drop the windows of a context. */
  forget(id: string): void {
    for (const key of this.windows.keys()) if (key.startsWith(`${id}?`)) this.drop(key);
  }

  private put(key: string, held: Held): void {
    this.drop(key);
    if (held.bytes > this.bytesMax) return;
    this.bytes += held.bytes;
    while (this.bytes > this.bytesMax) {
      // Not the oldest: among contexts that take turns, that one is needed next.
      this.drop([...this.windows.keys()][Math.floor(Math.random() * this.windows.size)]!);
    }
    this.windows.set(key, held);
  }

  private drop(key: string): void {
    this.bytes -= this.windows.get(key)?.bytes ?? 0;
    this.windows.delete(key);
  }
}

/** A deep copy of a JSON value. Adds its estimated memory to `size`. */
function copy(value: any, size: { bytes: number }): any {
  size.bytes += VALUE_BYTES + (typeof value === "string" ? value.length : 0);
  if (value === null || typeof value !== "object") return value;
  if (Array.isArray(value)) return value.map((each) => copy(each, size));
  // After the spread, a member named `__proto__` is an ordinary one.
  const made = { ...value };
  for (const name of Object.keys(made)) made[name] = copy(made[name], size);
  return made;
}
