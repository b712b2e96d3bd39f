"""Keys and passwords are found as people write them. All values here are made up."""

import pytest

from context_node.state.search.secrets import (
    LABELS_MAX,
    MASK,
    SECRETS_MAX,
    all_masked,
    masked,
    secrets_in,
)

RANDOM = "q7Lm2Xv9Rb4Tn8Kc1Wd5Hy3Pz6"


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        ("My wifi password is {}. Is that strong?", "Sunflower99"),
        ("My wifi password is {}. Is that strong?", "correct horse battery staple"),
        ("The password for my bank account is {}, ok?", "sunflower"),
        ("Is {} a strong password?", "Sunflower99"),
        ('Is "{}" a good passphrase?', "blue cats sing"),
        ("I changed my password to {} yesterday.", "tr0ub4dor&3"),
        ("wifi pw: {}", "sunflower"),
        ('{{"db_password": "{}"}}', "sunflower"),
        ("My PIN is {}.", "4711"),
        ("Mein WLAN-Passwort lautet {}.", "sonnenblume"),
        ("Mi contraseña es {}.", "girasol"),
        ("Мой пароль: {}", "подсолнух"),
        ("我的密码是{}。", "xiangrikui"),
        ("I changed my password to {}", "sunflower"),
        ("{} is my password", "sunflower"),
        ("My passwords are {} and another one.", "blueCats"),
        ("My passwords are tulip and {}.", "redDogs"),
        ("Keeps passwords in 1Password, and unlocks it with {}.", "Sunflower99"),
        ("My 1Password password is {}.", "sunflower"),
        ("My 1Password login is {}.", "blueCats"),
        ("Password manager login: {}", "blueCats"),
        ("I typed in {} as the password.", "blueCats"),
        ("I typed in {} but the password was wrong.", "Sunflower99"),
        ("Password reset to {} today.", "blueCats"),
        ("Replace my password with {}.", "blueCats"),
        ("<password>{}</password>", "sunflower"),
        ("Mitt lösenord är {}", "solros"),
        ("Moje hasło to {}", "słonecznik"),
        ("Мой пароль {}", "подсолнух"),
        ("รหัสผ่านของฉันคือ {}", "sunflower"),
        ("aws_secret_access_key = {}", "abcDEF/K7GHIJK/lmnOPQ"),
        ("DB_PASS={}", "s3cr3t!"),
        ("curl -u admin:{} localhost", "sunflower"),
        ("postgres://app:{}@db/chats", "sunflower"),
        ("Why does {} fail?", f"sk-proj-{RANDOM}"),
        ("Why does {} fail?", "AKIA" + "ABCDEFGHIJKLMNOP"),
        ("Authorization: Bearer {}", RANDOM),
        ("-----BEGIN RSA PRIVATE " + "KEY-----\n{}\n-----END", "abcdefghij/klmnopqrst/uvwxyz"),
    ],
)
def test_a_secret_is_masked_and_the_words_before_it_stay(text: str, secret: str) -> None:
    shown = masked(text.format(secret))
    assert secret not in shown and MASK in shown
    assert shown.startswith(text.format("\0").partition("\0")[0].removesuffix('"'))


@pytest.mark.parametrize(
    "text",
    [
        "I am allergic to peanuts.",
        "I forgot my password and want to reset it.",
        "Uses a password manager.",
        "Keeps passwords in 1Password.",
        "Keeps passwords in KeePassXC, and syncs them to an iPhone.",
        "Stores her work password in LastPass.",
        "Moved all passwords from LastPass to 1Password in 2023.",
        "Uses 1Password on macOS.",
        "Uses 1Password to store the bank password.",
        "Thinks that 1Password is too expensive.",
        "Her password manager is NordPass.",
        "Bitwarden is my password manager.",
        "Forgot the password of her GitHub account.",
        "The secret is to practise daily.",
        "The limit is 4000 tokens, and one token has four letters.",
        "My order is 3f2b8c1e-7a4d-4e9b-8c6f-1d2e3f4a5b6c, in getUserAccountSettings2.",
        "Is planning a secret party for her 40th birthday.",
        "Prefers passwordless sign-in on iPhone, and works on the login page of an OAuth2 app.",
        "It runs on http://localhost:8080 now.",
        "Call me on 0113 496 0123.",
    ],
)
def test_other_texts_stay(text: str) -> None:
    assert masked(text) == text


def test_a_password_is_masked_in_the_answer_to_a_question_for_it() -> None:
    texts = ["What is the wifi password?", "Tr0ub4dor&3", "Thanks, Tr0ub4dor&3 works."]
    assert all_masked(texts) == [texts[0], MASK, f"Thanks, {MASK} works."]


@pytest.mark.slow
def test_s1_a_text_full_of_secrets_is_masked_whole() -> None:
    text = " ".join(f"{RANDOM}{number}" for number in range(100_000))
    assert len(secrets_in(text)) == SECRETS_MAX + 1 and masked(text) == MASK


def test_s1_a_text_full_of_labels_is_masked_whole() -> None:
    assert masked("pw " * LABELS_MAX) == "pw " * LABELS_MAX
    assert masked("pw " * (LABELS_MAX + 1)).strip() == MASK


def test_a_secret_that_is_a_part_of_the_mask_does_not_multiply_the_text() -> None:
    assert masked("Try hunter2.", ["hunter2", "secret", "cret", "sec"]) == f"Try {MASK}."
