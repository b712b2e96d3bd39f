/**
 * The windows that a client has read, so a node sends only what is new (docs/using/windows.md).
 *
 * Apps and SDKs change the messages that they get, so each window is a copy. The copies share their
 * strings, which makes them faster than a JSON parser.
 */

/** Estimated memory overhead of one JSON value. */
const VALUE_BYTES = 32;

/** A window as a node sent it. It is immutable, so concurrent calls can patch it. */
export interface Held {
  base: string;
  members: Record<string, any>;
  /** For each field, the estimated bytes of each element. A non-array field has one entry. */
  sizes: Record<string, number[]>;
  bytes: number;
}

const NOTHING: Held = { base: "none", members: {}, sizes: {}, bytes: 0 };

/** Caches the latest window for each context id and query, up to `bytesMax` in total. */
export class WindowCache {
  bytes = 0;
  private readonly windows = new Map<string, Held>();

  constructor(private readonly bytesMax: number) {
    if (!(bytesMax >= 0)) {
      throw new TypeError("windowCacheBytes must be positive, or 0 for no cache.");
    }
  }

  /** Return the cached window for the node to patch; undefined if the cache is off. */
  get(key: string): Held | undefined {
    return this.bytesMax ? (this.windows.get(key) ?? NOTHING) : undefined;
  }

  /** Apply a node's patch to the window `held`, cache the result, and return a copy. */
  complete(key: string, held: Held | undefined, patch: any): any {
    if (!held || !patch.base) return patch;
    const { base, keep, ...members } = patch;
    const sizes: Held["sizes"] = {};
    for (const name of Object.keys(members)) sizes[name] = [members[name]].flat().map(sizeOf);
    for (const [name, count] of Object.entries<number | true>(keep)) {
      const patched = (old: any, added: any) =>
        count === true ? old : old.slice(0, count).concat(added);
      members[name] = patched(held.members[name], members[name]);
      sizes[name] = patched(held.sizes[name], sizes[name]);
    }
    const bytes = sum(Object.values(sizes).map(sum));
    this.put(key, { base, members, sizes, bytes });
    return copy(members);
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
      // Evict at random. When contexts are used in rotation, the oldest is the one needed next.
      this.drop([...this.windows.keys()][Math.floor(Math.random() * this.windows.size)]!);
    }
    this.windows.set(key, held);
  }

  private drop(key: string): void {
    this.bytes -= this.windows.get(key)?.bytes ?? 0;
    this.windows.delete(key);
  }
}

/** A deep copy of a JSON value. */
function copy(value: any): any {
  if (value === null || typeof value !== "object") return value;
  if (Array.isArray(value)) return value.map(copy);
  // A spread copies a field named `__proto__` as an ordinary field.
  const made = { ...value };
  // `for … in` is much faster than `Object.keys`, but it also visits inherited fields.
  for (const name in value) {
    const each = value[name];
    if (each && typeof each === "object" && Object.hasOwn(value, name)) made[name] = copy(each);
  }
  return made;
}

/** The estimated memory of a JSON value, in bytes. */
function sizeOf(value: any): number {
  if (typeof value === "string") return VALUE_BYTES + value.length;
  return VALUE_BYTES + sum(Object.values(value ?? {}).map(sizeOf));
}

function sum(numbers: number[]): number {
  return numbers.reduce((total, each) => total + each, 0);
}
