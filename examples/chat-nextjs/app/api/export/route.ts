import { myChats } from "@/lib/store";

/** All chats of the user as JSON Lines, with all branches and files. */
export async function GET() {
  const { body } = await (await myChats()).export();
  return new Response(body, {
    headers: {
      "Content-Type": "application/x-ndjson",
      "Content-Disposition": 'attachment; filename="my-chats.jsonl"',
      "Cache-Control": "no-store",
    },
  });
}
