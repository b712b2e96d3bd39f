export default function NotFound() {
  return (
    <main className="welcome">
      <h1>There is no such chat</h1>
      <p>It was deleted, or it is not yours.</p>
    </main>
  );
}
