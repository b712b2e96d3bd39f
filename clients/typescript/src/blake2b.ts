/** BLAKE2b (RFC 7693), which selects the shard of a context. Web Crypto does not have it. */

const IV = [
  0x6a09e667f3bcc908n,
  0xbb67ae8584caa73bn,
  0x3c6ef372fe94f82bn,
  0xa54ff53a5f1d36f1n,
  0x510e527fade682d1n,
  0x9b05688c2b3e6c1fn,
  0x1f83d9abfb41bd6bn,
  0x5be0cd19137e2179n,
];
/** The order of a block's words in each round, as hexadecimal digits. */
const SIGMA = [
  "0123456789abcdef",
  "ea489fd61c02b753",
  "b8c052fdae367194",
  "7931dcbe265a40f8",
  "905724afe1bc683d",
  "2c6a0b834d75fe19",
  "c51fed4a0763928b",
  "db7ec13950f4862a",
  "6fe9b308c2d714a5",
  "a2847615fb9e3cd0",
].map(digits);
/** The words that are mixed with each other: four columns, then four diagonals. */
const MIXED = ["048c", "159d", "26ae", "37bf", "05af", "16bc", "278d", "349e"].map(digits);
const BLOCK_BYTES = 128;

/** Return the 8-byte digest of a string, as a big-endian number. */
export function blake2b64(text: string): bigint {
  const bytes = new TextEncoder().encode(text);
  const padded = new Uint8Array(Math.ceil((bytes.length || 1) / BLOCK_BYTES) * BLOCK_BYTES);
  padded.set(bytes);
  const view = new DataView(padded.buffer);
  const state = BigUint64Array.from(IV);
  state[0]! ^= 0x01010008n; // no key, and 8 bytes of output
  for (let start = 0; start < padded.length; start += BLOCK_BYTES) {
    const v = BigUint64Array.of(...state, ...IV);
    const end = Math.min(bytes.length, start + BLOCK_BYTES);
    v[12]! ^= BigInt(end);
    if (end === bytes.length) v[14] = ~v[14]!;
    for (let round = 0; round < 12; round++) {
      SIGMA[round % 10]!.forEach((word, at) => {
        const [a, b, c, d] = MIXED[at >> 1] as [number, number, number, number];
        v[a]! += v[b]! + view.getBigUint64(start + 8 * word, true);
        v[d] = rotated(v[d]! ^ v[a]!, at % 2 ? 16n : 32n);
        v[c]! += v[d]!;
        v[b] = rotated(v[b]! ^ v[c]!, at % 2 ? 63n : 24n);
      });
    }
    for (let at = 0; at < 8; at++) state[at]! ^= v[at]! ^ v[at + 8]!;
  }
  view.setBigUint64(0, state[0]!, true);
  return view.getBigUint64(0);
}

/** Rotate a word to the right. Storing the result in a `BigUint64Array` cuts it to 64 bits. */
function rotated(word: bigint, bits: bigint): bigint {
  return (word >> bits) | (word << (64n - bits));
}

function digits(text: string): number[] {
  return Array.from(text, (digit) => parseInt(digit, 16));
}
