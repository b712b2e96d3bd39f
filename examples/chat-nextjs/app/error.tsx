"use client";

export default function Failure() {
  return (
    <main className="welcome">
      <h1>The chats cannot be loaded</h1>
      <p>They are not lost. Try again in a moment.</p>
      <button className="primary" onClick={() => location.reload()}>
        Try again
      </button>
    </main>
  );
}
