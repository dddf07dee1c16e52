<?php
// An application whose logins exist only in the session files of one backend.
header("X-Served-By: {$_SERVER['SERVER_NAME']}:{$_SERVER['SERVER_PORT']}");
if ($_SERVER['REQUEST_URI'] === '/') {
    exit('up');
}
session_start(['use_strict_mode' => true]);
switch ("{$_SERVER['REQUEST_METHOD']} {$_SERVER['REQUEST_URI']}") {
    case 'GET /login':
        $_SESSION['csrf'] = bin2hex(random_bytes(16));
        exit($_SESSION['csrf']);
    case 'POST /login':
        if (hash_equals($_SESSION['csrf'] ?? 'none', $_POST['csrf'])) {
            session_regenerate_id(true);
            $_SESSION = ['name' => $_POST['name']];
            setcookie('language', 'en', time() + 3600);
            header('Location: /account', true, 303);
            exit;
        }
        break;
    case 'GET /account':
        if (isset($_SESSION['name'])) {
            exit($_SESSION['name']);
        }
}
http_response_code(403);
