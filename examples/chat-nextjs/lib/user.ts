import "server-only";
import { createHash } from "node:crypto";
import { cookies } from "next/headers";
import { redirect } from "next/navigation";

/**
 * The user of this request. PUT YOUR SIGN-IN HERE: return a stable `id`, or redirect to your page
 * for signing in. Until then each browser is a guest, by the cookie of `proxy.ts`.
 */
export async function currentUser(): Promise<{ id: string; name: string }> {
  const secret = (await cookies()).get("guest")?.value;
  if (!secret) redirect("/");
  // The console shows the id, so it must not be the secret.
  const hash = createHash("sha256").update(secret).digest("hex");
  return { id: `guest-${hash.slice(0, 24)}`, name: "Guest" };
}
