import { type NextRequest, NextResponse } from "next/server";

/** Gives each browser a secret, which stands in for a sign-in. Delete this file with a real one. */
export function proxy(request: NextRequest) {
  if (request.cookies.has("guest")) return NextResponse.next();
  const secret = crypto.randomUUID();
  request.cookies.set("guest", secret); // The first page needs it too.
  const response = NextResponse.next({ request });
  response.cookies.set("guest", secret, {
    httpOnly: true,
    sameSite: "lax",
    secure: request.nextUrl.protocol === "https:",
    maxAge: 365 * 24 * 60 * 60,
  });
  return response;
}

// Not for /api: Next.js cuts bodies that go through a proxy at 10 MB.
export const config = { matcher: ["/", "/chat/:id"] };
